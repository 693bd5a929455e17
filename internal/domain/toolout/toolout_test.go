package toolout

import (
	"strings"
	"testing"
)

func TestCauseKeepsTheFirstErrorAndTheEnd(t *testing.T) {
	noise := strings.Repeat("Unpacking libgpg-error0 with --max_errors 1\nwarning: cannot set the locale\n0 errors\n", 20)
	for _, first := range []string{
		"Process Error: memalign returned 0", "E: Broken packages", "mount: /mnt: permission denied", "ValueError: no value",
		"nginx: [emerg] unknown directive", "cannot create 'tank': no such pool",
	} {
		for _, after := range []string{"", noise} {
			got := Cause(noise+first+"\n"+after+"Fatal issue. See above.\n", 200)
			if !strings.Contains(got, first) || !strings.HasSuffix(got, "See above.") || len(got) > 210 {
				t.Errorf("%s: got %q", first, got)
			}
		}
	}
	if got := Cause("one\n\n  two\xff\n", 200); got != "one two" {
		t.Errorf("short output: got %q", got)
	}
}
