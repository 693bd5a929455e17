package testbed

import (
	"strings"
	"testing"
)

func TestCompareOutput(t *testing.T) {
	for _, c := range []struct {
		shown, printed string
		equal          bool
	}{
		{"web1 (48628db6f5)", "web1 (0123456789)", true},
		{"web1 (48628db6f5)", "web2 (48628db6f5)", false},
		{"web1 (48628db6f5)", "web1 ()", false},
		{"01a2c284-b650-7e09-941d-8f14fbab74bc", "00112233-4455-6677-8899-aabbccdd0001", true},
		{"01a2c284-b650-7e09-941d-8f14fbab74bc", "48628db6f5", false},
		{strings.Repeat("a", 64), strings.Repeat("1", 64), true},
		{strings.Repeat("a", 64), strings.Repeat("a", 12), false},
		{"key " + strings.Repeat("A", 43) + "=", "key +/" + strings.Repeat("z", 41) + "=", true},
		{"2026-12-29 15:56:16 up", "2027-01-01 00:00:00 up", true},
		{"2026-12-29T15:56:16.5Z", "2027-01-01T00:00:00Z", true},
		{"2026-12-29T15:56:16Z", "2026-12-29 15:56:16", false},
		{"14:05:54   54%  wipe", "09:00:00    0%  wipe", true},
		{"seen 2s ago, for 12ms", "seen now, for 1m30s", true},
		{"seen 2s ago", "seen never", false},
		{"3% of 8 CPUs, 58.2 GB free", "100% of 8 CPUs, 1.0 TB free", true},
		{"3% of 8 CPUs", "3% of 4 CPUs", false},
		{"960 GB", "480 GB", false},
		{"3/3 updated", "2/3 updated", false},
		{"127.0.0.1:8443 127.77.0.5", "127.0.0.1:40001 127.77.0.11", true},
		{"10.213.0.1", "10.213.0.2", false},
		{"version 1.2.0", "version 1.2.1", false},
		{"52:54:00:77:00:01", "52:54:00:77:00:02", false},
		{"load 0.42", "load 1.00", true}, // by the argument
		{"a  b\n\nc", "a     b \nc\n", true},
		{"a:\n  b", "a:\nb", false},

		{"a\nb", "b\na", false},
		{"a\nc", "a\nb\nc", false},
		{"a", "a\nb", false},
		{"b", "a\nb", false},
		{"a\nb", "a", false},
		{"", "a", false},
		{"a\n...\nc", "a\nc", true},
		{"...\nb\nc\n...", "a\nb\nb\nc\nd", true},
		{"...\nb\n...\na", "a\nb", false},
		{"a\ndone", "a\nwaiting for b\nwaiting for c\ndone", true},
		{"waiting for c\ndone", "waiting for b\nwaiting for c\ndone", true},
		{"waiting for c\ndone", "waiting for b\ndone", false},
		{"a ... c", "a b c", false},
	} {
		if err := CompareOutput(c.shown, c.printed, `load [\d.]+`); (err == nil) != c.equal {
			t.Errorf("CompareOutput(%q, %q) = %v", c.shown, c.printed, err)
		}
	}
}
