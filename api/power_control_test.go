package api

import "testing"

func TestSplitBMCAddress(t *testing.T) {
	for address, want := range map[string]string{
		"10.0.9.11": "10.0.9.11 ", "10.0.9.11:623": "10.0.9.11 623", "bmc-1.example.net:8443": "bmc-1.example.net 8443",
		"2001:db8::1": "2001:db8::1 ", "[2001:db8::1]": "2001:db8::1 ", "[2001:db8::1]:443": "2001:db8::1 443",
		"10.0.9.256": "", "10.0.9": "", "010.0.9.11:623": "", "1001911": "",
		"": "", "bmc:": "", "bmc:0": "", "bmc:70000": "", "https://bmc": "", "root:secret@bmc": "", "bmc/path": "", "fe80::1%eth0": "",
	} {
		host, port, err := SplitBMCAddress(address)
		if got := host + " " + port; (err != nil) != (want == "") || err == nil && got != want {
			t.Errorf("%q: got %q, %v; want %q", address, got, err, want)
		}
	}
}
