package tool

import (
	"fmt"
	"strings"
	"testing"
)

func TestTailRemembersTheFirstError(t *testing.T) {
	out := &Tail{Limit: 64}
	fmt.Fprint(out, "starting\nerror: the disk is full\n")
	for i := range 100 {
		fmt.Fprintf(out, "step %d failed\n", i)
	}
	if got := out.WithFirstError(); !strings.HasPrefix(got, "error: the disk is full\n") || !strings.HasSuffix(got, "step 99 failed\n") {
		t.Errorf("got %q", got)
	}
}

func TestTailKeepsNoPartOfADroppedLine(t *testing.T) {
	out := &Tail{Limit: 8}
	fmt.Fprint(out, "error: cannot reach http://user:sec")
	fmt.Fprint(out, "ret@proxy\nstopped\n")
	if got := out.WithFirstError(); strings.Contains(got, "user:") {
		t.Errorf("got %q", got)
	}
}
