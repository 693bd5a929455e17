package api

import "testing"

// A reboot changes the digest of the hardware only if there are memory errors, which are news in each boot.
func TestHardwareDigestAfterReboot(t *testing.T) {
	for _, c := range []struct {
		name    string
		memory  MemoryErrors
		changes bool
	}{
		{"no driver", MemoryErrors{}, false},
		{"no errors", MemoryErrors{Controllers: 2}, false},
		{"counted errors", MemoryErrors{Controllers: 2, Counters: []MemoryCounter{{Location: "mc0", Uncorrected: 1}}}, true},
		{"retired memory", MemoryErrors{RetiredKiB: 4}, true},
	} {
		digestIn := func(boot string) string {
			c.memory.BootID = boot
			_, digest := DocumentDigest(Hardware{MemoryErrors: &c.memory})
			return digest
		}
		if changes := digestIn("first") != digestIn("second"); changes != c.changes {
			t.Errorf("%s: the digest changes: %t, want %t", c.name, changes, c.changes)
		}
	}
}
