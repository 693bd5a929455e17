package linux

import (
	"context"
	"encoding/binary"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/resource"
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
	command := LogSources([]resource.Ref{"service:--flush.service"})[0].(*journal).command()
	if last := command[len(command)-1]; last != "--unit=--flush.service" || slices.Contains(command, "--flush.service") {
		t.Errorf("command = %q", command)
	}
}

// testLogs reads a container's log, and follows it across a replacement.
func testLogs(t *testing.T, c *containerDriver) {
	put := func(script string) {
		putContainer(t, c, &resource.Container{Name: "lg", Image: "bb:1", Network: "none", Command: []string{"/bin/busybox", "sh", "-c", "trap exit TERM; " + script + "; /bin/busybox sleep 600 & wait"}})
	}
	put("echo one; echo two; /bin/busybox sleep 0.1; echo three >&2")
	defer c.remove("lg")
	var log *containerLog
	var got []string
	for until := time.Now().Add(time.Minute); !slices.Equal(got, []string{"one", "two", "three"}); time.Sleep(50 * time.Millisecond) {
		log, got = &containerLog{sockets: c.sockets, name: "lg"}, nil
		if err := log.Tail(t.Context(), 5, func(l api.LogLine) { got = append(got, l.Sanitized().Message) }); err != nil || time.Now().After(until) {
			t.Fatalf("tail = %q, %v", got, err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	followed := make(chan []string)
	go func() {
		var lines []string
		log.Follow(ctx, func(l api.LogLine) {
			if l = l.Sanitized(); l.Source == "lg" {
				lines = append(lines, l.Message)
			}
			if l.Message == "five" {
				cancel()
			}
		})
		followed <- lines
	}()
	put("/bin/busybox sleep 1; echo four; /bin/busybox sleep 2; echo five")
	if got := <-followed; !slices.Equal(got, []string{"four", "five"}) {
		t.Errorf("followed %q", got)
	}
	if err := (&containerLog{sockets: c.sockets, name: "absent"}).Tail(t.Context(), 1, nil); err == nil || !strings.Contains(err.Error(), "does not exist") {
		t.Errorf("missing container: %v", err)
	}
}
