package enrolltoken

import (
	"bytes"
	"strings"
	"testing"
)

func sampleToken(url string) Token {
	return Token{URL: url, ID: "q2qywnguwzb4", Secret: bytes.Repeat([]byte{0xfb}, 32), Fingerprint: bytes.Repeat([]byte{0xa5}, 32)}
}

func mustEncode(t testing.TB, tok Token) string {
	t.Helper()
	s, err := tok.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func equalTokens(a, b Token) bool {
	return a.URL == b.URL && a.ID == b.ID && bytes.Equal(a.Secret, b.Secret) && bytes.Equal(a.Fingerprint, b.Fingerprint)
}

func TestRoundTrip(t *testing.T) {
	for _, url := range []string{"https://127.0.0.1:8443", "https://[2001:db8::1]:8443", "https://muster.example.org", "https://" + strings.Repeat("a", 255)} {
		tok := sampleToken(url)
		s := mustEncode(t, tok)
		if strings.Trim(s, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_") != "" || !strings.HasPrefix(s, Prefix) {
			t.Errorf("%q contains characters that need quoting", s)
		}
		for _, copied := range []string{s, " " + s + "\n", s[:40] + "\r\n" + s[40:]} {
			if got, err := Decode(copied); err != nil || !equalTokens(got, tok) {
				t.Errorf("%q: %+v, %v", copied, got, err)
			}
		}
	}
}

// TestEncodingIsStable pins the encoding against accidental changes.
func TestEncodingIsStable(t *testing.T) {
	const want = "musen1_-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_ulpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpXEycXl3bmd1d3piNA4xMjcuMC4wLjE6ODQ0MxHMJwY"
	if s := mustEncode(t, sampleToken("https://127.0.0.1:8443")); s != want {
		t.Errorf("encoded as %s", s)
	}
}

// TestDecodeRejectsDamagedTokens checks every truncation of a token, and changes to
// each character.
func TestDecodeRejectsDamagedTokens(t *testing.T) {
	tok := sampleToken("https://10.0.0.1:8443")
	s := mustEncode(t, tok)
	secret := s[len(Prefix) : len(Prefix)+20]
	for n := range len(s) {
		if _, err := Decode(s[:n]); err == nil {
			t.Fatalf("a token truncated to %d characters was accepted", n)
		} else if strings.Contains(err.Error(), secret) {
			t.Fatalf("the error leaks the secret: %v", err)
		}
	}
	for i := len(Prefix); i < len(s); i++ {
		for _, c := range []byte("Az-_09") {
			changed := s[:i] + string(c) + s[i+1:]
			if _, err := Decode(changed); err == nil && changed != s {
				t.Fatalf("a token with %q at position %d was accepted", c, i)
			}
		}
	}
	if _, err := Decode(s + "A"); err == nil {
		t.Error("a token with a trailing character was accepted")
	}
	if _, err := Decode(strings.ToLower(s)); err == nil {
		t.Error("a lowercased token was accepted")
	}
}

func TestDecodeErrors(t *testing.T) {
	for s, want := range map[string]string{
		"": "token is empty", " \n": "token is empty", "K7P-2QX": "begins with", "mus_abcdefghijkl_x": "begins with", "musen3_AAAA": "version 3", "musen_AAAA": "begins with", "musen1_": "truncated",
	} {
		if _, err := Decode(s); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", s, err)
		}
	}
}

func TestEncodeRejectsInvalidFields(t *testing.T) {
	for name, change := range map[string]func(*Token){
		"http":              func(t *Token) { t.URL = "http://a:1" },
		"path":              func(t *Token) { t.URL = "https://a:1/x" },
		"user":              func(t *Token) { t.URL = "https://u@a:1" },
		"no host":           func(t *Token) { t.URL = "https://" },
		"long":              func(t *Token) { t.URL = "https://" + strings.Repeat("a", 256) },
		"id":                func(t *Token) { t.ID = "Q2QYWNGUWZB4" },
		"short secret":      func(t *Token) { t.Secret = t.Secret[1:] },
		"short fingerprint": func(t *Token) { t.Fingerprint = nil },
	} {
		tok := sampleToken("https://a:1")
		change(&tok)
		if s, err := tok.Encode(); err == nil {
			t.Errorf("%s: %s", name, s)
		}
	}
}

// FuzzDecode checks that an accepted token re-encodes to its input.
func FuzzDecode(f *testing.F) {
	f.Add(mustEncode(f, sampleToken("https://127.0.0.1:8443")))
	f.Add(mustEncode(f, sampleToken("https://[2001:db8::1]:8443")))
	f.Add("musen1_AAAA")
	f.Add("musen9_AAAA")
	f.Fuzz(func(t *testing.T, s string) {
		tok, err := Decode(s)
		if err != nil {
			return
		}
		if again, err := tok.Encode(); err != nil || again != strings.Join(strings.Fields(s), "") {
			t.Errorf("%q re-encodes as %q, %v", s, again, err)
		}
	})
}

func TestSeveralAddresses(t *testing.T) {
	tok := Token{URL: "https://a:8443", Fingerprint: make([]byte, 32), ID: "q2qywnguwzb4", Secret: make([]byte, 32),
		OtherURLs: []string{"https://[2001:db8::1]:8443", "https://" + strings.Repeat("x", 250), "https://c"}}
	text, err := tok.Encode()
	if err != nil {
		t.Fatal(text, err)
	}
	got, err := Decode(text)
	if want := "https://a:8443,https://[2001:db8::1]:8443,https://c"; err != nil || got.Addresses() != want {
		t.Errorf("decoded %q, %v; want %q", got.Addresses(), err, want)
	}
}
