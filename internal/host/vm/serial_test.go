package vm

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

func TestSerialLog(t *testing.T) {
	l := &serialLog{name: "a", path: filepath.Join(t.TempDir(), "a.console")}
	write := func(text string) {
		if err := os.WriteFile(l.path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	var got []string
	note := func(line api.LogLine) { got = append(got, line.Message) }
	if err := l.Tail(t.Context(), 1, note); err == nil {
		t.Error("a missing log is no error")
	}
	write("one\r\ntwo\r\nlogin: ")
	if err := l.Tail(t.Context(), 2, note); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(l.path, l.path+".0"); err != nil {
		t.Fatal(err)
	}
	write("after the rotation\r\n# ")
	ctx, cancel := context.WithTimeout(t.Context(), testbed.Patience)
	defer cancel()
	_ = l.Follow(ctx, func(line api.LogLine) {
		if note(line); line.Message == "# " {
			cancel()
		}
	})
	if want := []string{"two", "login: ", "after the rotation", "# "}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
