package linux

import (
	"io"
	"io/fs"
	"log/slog"
	"reflect"
	"slices"
	"testing"
	"testing/fstest"

	"muster.internal/api"
	"muster.internal/internal/host/hardware"
)

// The hardware of the test machine can be read, with the same result twice.
func TestThisMachinesHardware(t *testing.T) {
	m := New(slog.New(slog.NewTextHandler(io.Discard, nil)))
	meminfo, _ := fs.ReadFile(m.Proc, "meminfo")
	m.Proc = fstest.MapFS{"meminfo": {Data: meminfo}, "7/cmdline": {Data: []byte("kvm\x00-name\x00theirs\x00")}} // real guests come and go
	ours := func(string) bool { return false }
	a, err := m.Hardware(ours, hardware.ContentCache{})
	if err != nil {
		t.Fatal(err)
	}
	b, err := m.Hardware(ours, hardware.ContentCache{})
	if err != nil || !reflect.DeepEqual(a, b) {
		t.Errorf("%v\n%+v\n%+v", err, a, b)
	}
	if a.MemoryMiB == 0 || len(a.CPUs) == 0 || !slices.Contains(a.Foreign, api.ForeignName{Kind: "vm", Name: "theirs"}) {
		t.Errorf("%+v", a)
	}
}
