package api_test

import (
	"testing"

	"muster.internal/api"
)

// TestPrintable checks that control and format characters are rejected at any position.
func TestPrintable(t *testing.T) {
	for _, s := range []string{"", "12 pods", "Zürich, 東京", "שלום", "a\u00a0b", "€5"} {
		if !api.Printable(s) || api.OneLine(s) != s {
			t.Errorf("%q should be printable", s)
		}
	}
	for _, s := range []string{"\x00", "\t", "\n", "\x1b", "\x7f", "\u0080", "\u0085", "\u009b", "\u009f", "\u061c", "\u200b", "\u200e", "\u200f", "\u2028", "\u2029",
		"\u202a", "\u202b", "\u202c", "\u202d", "\u202e", "\u2066", "\u2067", "\u2068", "\u2069", "\ufeff", "\U000e0001", "\ufffd", "\xff", "\xc2"} {
		if api.Printable(s) || api.Printable("ab"+s) || api.Printable(s+"ab") {
			t.Errorf("%q should not be printable", s)
		}
		if got := api.OneLine("a" + s + "b"); got != "a b" {
			t.Errorf("OneLine with %q returned %q", s, got)
		}
	}
}
