package api_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

func TestParseFingerprint(t *testing.T) {
	want, pairs := strings.Repeat("ab", 32), strings.Repeat("AB:", 31)+"AB"
	for _, s := range []string{want, "sha256:" + want + "\n", "SHA256:" + pairs, "sha256 Fingerprint=" + pairs, strings.Repeat("AB ", 32)} {
		if got, err := api.ParseFingerprint(s); got != want {
			t.Errorf("%q: got %q, %v", s, got, err)
		}
	}
	for _, s := range []string{"", want[2:], want + "a", want + "zz", "sha1:" + want} {
		if _, err := api.ParseFingerprint(s); err == nil {
			t.Errorf("%q is accepted", s)
		}
	}
}

func TestDigestDigits(t *testing.T) {
	for s, want := range map[string]string{"sha256:ABCDEF": "abcdef", "abcdef": "abcdef", "abc": "", "abxdef": "", strings.Repeat("a", 65): ""} {
		if got := api.DigestDigits(s, 4); got != want {
			t.Errorf("%q: got %q, want %q", s, got, want)
		}
	}
}

func TestPrintedWindowsAreAccepted(t *testing.T) {
	for _, length := range []string{"1m", "90m", "10h", "1d"} {
		windows, err := api.ParseMaintenanceWindows("mon-wed 02:00 " + length + " UTC; sun 23:59 4h Europe/Berlin")
		if err != nil {
			t.Fatal(err)
		}
		again, err := api.ParseMaintenanceWindows(windows.String())
		if err != nil {
			t.Fatal(err)
		}
		if again[0].Length() != windows[0].Length() || again[1].Length() != 4*time.Hour {
			t.Errorf("%s became %s", windows, again)
		}
	}
}
