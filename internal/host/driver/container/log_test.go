package container

import (
	"context"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/testbed"
)

// testLogs reads a container's log, and follows it across a replacement.
func testLogs(t *testing.T, c *Driver) {
	put := func(script string) {
		putContainer(t, c, &resource.Container{Name: "lg", Image: "bb:1", Network: "none", Command: []string{"/bin/busybox", "sh", "-c", "trap exit TERM; " + script + "; /bin/busybox sleep 600 & wait"}})
	}
	put("echo one; echo two; echo three >&2")
	defer c.Remove("lg")
	var log *containerLog
	var got []string
	complete := testbed.Poll(func() bool {
		log, got = &containerLog{sockets: c.sockets, name: "lg"}, nil
		if err := log.Tail(t.Context(), 5, func(l api.LogLine) { got = append(got, l.Sanitized().Message) }); err != nil {
			t.Fatalf("tail = %q, %v", got, err)
		}
		// The runtime reads the two streams separately, so the line of standard error may be anywhere.
		stdout := slices.DeleteFunc(slices.Clone(got), func(line string) bool { return line == "three" })
		return len(got) == 3 && slices.Equal(stdout, []string{"one", "two"})
	})
	if !complete {
		t.Fatalf("tail = %q", got)
	}
	ctx, cancel := context.WithTimeout(t.Context(), testbed.Patience)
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
