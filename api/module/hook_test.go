package module

import "testing"

// Redaction removes every part of a webhook URL that could be secret, and does not
// modify the original.
func TestRedacted(t *testing.T) {
	for address, want := range map[string]string{
		"https://ops.example.net/token":            "https://ops.example.net",
		"https://u:p@ss@ops.example.net:8443/?a=b": "https://ops.example.net:8443",
		"http://[2001:db8::1]:80#x":                "http://[2001:db8::1]:80",
		"https://ops.example.net?token=a@b":        "https://ops.example.net",
		"token":                                    "(invalid URL)",
	} {
		m := Module{OnExpunge: []Hook{{Event: "lost"}, {Webhook: address}}}
		if got := m.Redacted().OnExpunge; got[1].Webhook != want || got[0].Event != "lost" || m.OnExpunge[1].Webhook != address {
			t.Errorf("%s is shown as %+v", address, got)
		}
	}
}
