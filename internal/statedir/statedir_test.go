package statedir

import (
	"os"
	"testing"
)

func TestServiceAccountDefaultsToPackagedDirectory(t *testing.T) {
	packaged, owner := t.TempDir(), os.Geteuid()
	if owner == 0 {
		owner = 999
		if err := os.Chown(packaged, owner, -1); err != nil {
			t.Fatal(err)
		}
	}
	for uid, want := range map[int]bool{0: true, owner: true, owner + 1: false} {
		if got := defaultDir(packaged, uid); (got == packaged) != want {
			t.Errorf("user %d: got %s", uid, got)
		}
	}
}
