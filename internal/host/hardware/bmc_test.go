package hardware

import "testing"

func TestParseBMCAddress(t *testing.T) {
	for out, want := range map[string]string{
		"IP Address Source       : Static Address\nIP Address              : 10.0.9.11\nSubnet Mask             : 255.255.255.0\n": "10.0.9.11",
		"IP Address              : 0.0.0.0\nDefault Gateway IP      : 10.0.9.1\n":                                                  "",
		"Could not open device at /dev/ipmi0\n":                                                                                    "",
	} {
		if got := parseBMCAddress(out); got != want {
			t.Errorf("%q: got %q, want %q", out, got, want)
		}
	}
}
