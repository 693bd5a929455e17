package control

import (
	"testing"
)

// TestAdvertisedURL checks the URL that machines are given.
func TestAdvertisedURL(t *testing.T) {
	for _, c := range []struct {
		listen, advertise string
		names             []string
		want              string
	}{
		{"127.0.0.1:8443", "", nil, "https://127.0.0.1:8443"},
		{"10.77.0.2:8443", "", []string{"127.0.0.1"}, "https://10.77.0.2:8443"},
		{"127.0.0.1:8443", "", []string{"muster.example"}, "https://muster.example:8443"},
		{":8443", "", []string{"2001:db8::1"}, "https://[2001:db8::1]:8443"},
		{"[::]:8443", "", nil, "https://127.0.0.1:8443"},
		{"control.example:8443", "", []string{"10.0.0.1"}, "https://control.example:8443"},
		{"127.0.0.1:8443", "https://front.example", nil, "https://front.example"},
	} {
		cfg := Config{Listen: c.listen, Advertise: c.advertise, Names: c.names}
		if url, _, err := cfg.resolveURL(); err != nil || url != c.want {
			t.Errorf("%+v: %s %v", c, url, err)
		}
	}
}
