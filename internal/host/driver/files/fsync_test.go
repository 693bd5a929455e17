package files

import (
	"maps"
	"path/filepath"
	"slices"
	"testing"

	"muster.internal/internal/testbed/expect"
)

// The agent's main loop calls Sync, so that must get no path on a file system which may hang by itself.
func TestChangesOnOtherFilesystemsAreNotLeftToSync(t *testing.T) {
	stateDir := t.TempDir()
	p := New(filepath.Join(stateDir, "originals"), nil, nil)
	p.syncNameLater(filepath.Join(stateDir, "file"))
	p.syncNameLater("/proc/file")
	expect.Equal(t, "the paths for Sync", slices.Collect(maps.Keys(p.pending.flags)), []string{stateDir})
	expect.Equal(t, "the paths for SyncElsewhere", slices.Collect(maps.Keys(p.elsewhere.flags)), []string{"/proc"})
}
