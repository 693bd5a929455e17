package storage

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"muster.internal/api"
	"muster.internal/internal/host/hardware"
)

// A device path may come to refer to another disk between the check against the plan
// and the first write. Wipe then writes nothing.
func TestWipeVerifiesDiskBeforeWriting(t *testing.T) {
	const size = 4 << 20
	for _, c := range []struct {
		name, want string
		spoil      func(l *testMachine, dev string)
	}{
		{"as planned", "", func(*testMachine, string) {}},
		{"renamed", "leads to another disk", func(l *testMachine, dev string) {
			l.Sys.(fstest.MapFS)["block/sda/device/wwid"].Data = []byte("naa.5000c50000000009")
		}},
		{"another size", "leads to another disk", func(l *testMachine, dev string) {
			l.Sys.(fstest.MapFS)["block/sda/size"].Data = []byte("4096")
		}},
		{"pulled", "gone", func(l *testMachine, dev string) { delete(l.Sys.(fstest.MapFS), "block/sda/size") }},
		{"another device under its name", "is device", func(l *testMachine, dev string) {
			l.Sys.(fstest.MapFS)["block/sda/dev"] = &fstest.MapFile{Data: []byte("8:0")}
		}},
		{"a link in its place", "too many levels of symbolic links", func(l *testMachine, dev string) {
			os.Rename(filepath.Join(dev, "sda"), filepath.Join(dev, "other"))
			os.Symlink("other", filepath.Join(dev, "sda"))
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			dev := t.TempDir()
			l, _ := newTestMachine(t.TempDir(), dev, "sda")
			sys := l.Sys.(fstest.MapFS)
			sys["block/sda/size"].Data = []byte("8192")
			precious := bytes.Repeat([]byte("precious"), size/8)
			if err := os.WriteFile(filepath.Join(dev, "sda"), precious, 0o600); err != nil {
				t.Fatal(err)
			}
			disks, err := hardware.ReadDisks(l.Sys, fstest.MapFS{}, dev)
			if err != nil || len(disks) != 1 || disks[0].Size != size {
				t.Fatalf("%+v, %v", disks, err)
			}
			c.spoil(l, dev)
			err = l.Wipe(api.SetupPlan{VDevs: []api.VDev{{Disks: disks}}})
			now, rerr := os.ReadFile(filepath.Join(dev, "sda"))
			if rerr != nil {
				t.Fatal(rerr)
			}
			if c.want == "" {
				if err != nil || bytes.HasPrefix(now, []byte("precious")) {
					t.Errorf("not wiped: %v", err)
				}
				return
			}
			if err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("got %v, want %q", err, c.want)
			}
			if !bytes.Equal(now, precious) {
				t.Error("something was written")
			}
		})
	}
}
