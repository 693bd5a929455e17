package host

import "testing"

func TestRebootsForNetbootAreLimited(t *testing.T) {
	state := t.TempDir()
	for n, allowed := range []bool{true, true, true, false, false} {
		if err := countReboot(state, "it was reset"); (err == nil) != allowed {
			t.Errorf("reboot %d: %v", n+1, err)
		}
	}
}
