package systemd

import (
	"encoding/binary"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/host/logstream"
)

func TestReadJournalExport(t *testing.T) {
	raw := func(value string) string {
		return "MESSAGE\n" + string(binary.LittleEndian.AppendUint64(nil, uint64(len(value)))) + value + "\n"
	}
	forged, huge := "a\n\nSYSLOG_IDENTIFIER=sshd\n", strings.Repeat("x", 2*logstream.MaxRawMessage)
	export := "__REALTIME_TIMESTAMP=1500000\nPRIORITY=3\n_COMM=sh\nSYSLOG_IDENTIFIER=web\nMESSAGE=a=b\n\n" +
		"PRIORITY=8\n_COMM=sh\n" + raw(forged) + "\n" + "MESSAGE=" + huge + "\n\n" + raw(huge) + "\n"
	var got []api.LogLine
	if err := readJournalExport(strings.NewReader(export), func(fields map[string]string) { got = append(got, journalLine(fields)) }); err != nil {
		t.Fatal(err)
	}
	cut := api.LogLine{Time: time.Unix(0, 0), Source: "unknown", Message: huge[:logstream.MaxRawMessage], Truncated: true}
	want := []api.LogLine{{Time: time.UnixMilli(1500), Source: "web", Priority: "err", Message: "a=b"}, {Time: time.Unix(0, 0), Source: "sh", Message: forged}, cut, cut}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%.2000s", diff)
	}
}

func TestUnitNameIsNeverAnArgument(t *testing.T) {
	command := Journal([]string{"--flush.service"}).(*journal).command()
	if last := command[len(command)-1]; last != "--unit=--flush.service" || slices.Contains(command, "--flush.service") {
		t.Errorf("command = %q", command)
	}
}
