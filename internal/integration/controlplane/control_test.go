package controlplane_test

import (
	"strings"
	"testing"

	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
)

// Open rejects addresses that machines could not use and names that would make the
// certificate invalid.
func TestOpenValidatesAddresses(t *testing.T) {
	for _, c := range []control.Config{
		{Advertise: "http://x:1"}, {Advertise: "https://"}, {Advertise: "https://x:99999"}, {Advertise: "https://x:0"},
		{Advertise: "https://u:p4ssw0rd@x:1"}, {Advertise: "https://x:1/?q"}, {Advertise: "https://x:1?"}, {Advertise: "https://x:1#f"}, {Advertise: "https://x:1/a"},
		{Advertise: "https://a_b:1"}, {Listen: "foo"},
		{Names: []string{"a b"}}, {Names: []string{"*.x"}}, {Names: []string{"ü.de"}}, {Names: []string{"-x"}}, {Names: []string{"a..b"}},
		{Names: []string{"a/b"}}, {Names: []string{""}}, {Names: []string{strings.Repeat("x", 64)}}, {Names: []string{"a\x00b"}}, {Names: []string{"::1%lo"}},
		{Store: "mysql://u:p4ssw0rd@x/y"},
	} {
		c.Dir = t.TempDir()
		if got, err := control.Open(t.Context(), c); err == nil || strings.Contains(err.Error(), "p4ssw0rd") {
			t.Errorf("%+v: %v", c, err)
			if got != nil {
				got.Close()
			}
		}
	}
	for _, c := range []control.Config{
		{Advertise: "https://[2001:db8::1]:8443/"}, {Advertise: "https://muster.example"}, {Listen: ":0"}, {Listen: "[::1]:0"},
		{Names: []string{"10.77.0.1", "Muster.Example", "[::1]", "xn--bcher-kva.example"}},
	} {
		c.Dir = MigratedDir(t)
		got, err := control.Open(t.Context(), c)
		if err != nil {
			t.Errorf("%+v: %v", c, err)
			continue
		}
		got.Close()
	}
}
