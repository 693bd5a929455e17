package proxy

import (
	"fmt"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
)

func setEnvironment(t *testing.T, httpProxy, httpsProxy, noProxy string) {
	for name, value := range map[string]string{"http_proxy": httpProxy, "https_proxy": httpsProxy, "no_proxy": noProxy} {
		t.Setenv(name, value)
		t.Setenv(strings.ToUpper(name), "")
	}
}

func TestSavedSettingOutlivesTheEnvironment(t *testing.T) {
	state := t.TempDir()
	UseStateDir(state)
	setEnvironment(t, "plain:3128", "http://u:p%40ss@secure:3128/", "*.corp.example, 10.0.0.0/8")
	if saved, err := SaveEnvironment(state); !saved || err != nil {
		t.Fatal(saved, err)
	}
	if i, _ := os.Stat(File(state)); i.Mode().Perm() != 0o600 {
		t.Errorf("mode %v", i.Mode())
	}
	setEnvironment(t, "", "", "")
	for target, want := range map[string]string{
		"http://a.example": "http://plain:3128", "https://a.example": "http://u:p%40ss@secure:3128",
		"https://mirror.corp.example": "<nil>", "https://10.1.2.3:8443": "<nil>",
	} {
		if got, err := ForRequest(httptest.NewRequest("GET", target, nil)); fmt.Sprint(got) != want || err != nil {
			t.Errorf("%s goes through %v (%v), want %s", target, got, err, want)
		}
	}
	s, _ := Load()
	if env := s.Environment(); !slices.Contains(env, "no_proxy=.corp.example,10.0.0.0/8,localhost,127.0.0.1") || !slices.Contains(env, "HTTP_PROXY=http://plain:3128") {
		t.Errorf("environment %q", env)
	}
	if got := s.Redact("u:p@ss@secure u:p%40ss@secure"); got != "u:xxxxx@secure u:xxxxx@secure" {
		t.Errorf("redacted to %q", got)
	}
	setEnvironment(t, "other:1", "", "*")
	if s, _ := Load(); !s.IsSet() || s.Environment() != nil {
		t.Errorf("the environment did not replace the file: %q", s.Environment())
	}
}

func TestMalformedSettingIsNotQuoted(t *testing.T) {
	for _, text := range []string{"http_proxy=http://u:4711/x@h:1", "http_proxy=http://u:4711%zz@h", "https_proxy=ftp://u:4711@h", "http://u:4711=@h", "4711"} {
		if _, err := parseFile(text); err == nil || strings.Contains(err.Error(), "4711") {
			t.Errorf("%s: %v", text, err)
		}
	}
}
