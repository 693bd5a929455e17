package cmdutil

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"

	"muster.internal/api"
	"muster.internal/client"
)

func TestEveryErrorHasItsExitCode(t *testing.T) {
	for _, c := range []struct {
		err  error
		code int
	}{
		{nil, ExitOK},
		{errors.New("x"), ExitFailed},
		{&fs.PathError{Op: "open", Path: "x", Err: fs.ErrNotExist}, ExitFailed},
		{Usagef("x"), ExitUsage},
		{WithHint(Usagef("x"), ""), ExitUsage},
		{&client.Unreachable{Err: errors.New("refused")}, ExitUnreachable},
		{api.Problemf(api.CodeUnavailable, "x"), ExitUnreachable},
		{fmt.Errorf("wrapped: %w", api.Problemf(api.CodeNotFound, "x")), ExitNotFound},
		{api.Problemf(api.CodeUnauthenticated, "x"), ExitForbidden},
		{api.Problemf(api.CodeForbidden, "x"), ExitForbidden},
		{api.Problemf(api.CodeConflict, "x"), ExitConflict},
		{api.Problemf(api.CodeInvalid, "x"), ExitUsage},
		{api.Problemf(api.CodeInternal, "x"), ExitFailed},
	} {
		if got := ExitCode(c.err); got != c.code {
			t.Errorf("%v: exit code %d, want %d", c.err, got, c.code)
		}
	}
}

func TestOnlyServerErrorsHaveHTTPStatus(t *testing.T) {
	for want, err := range map[any]error{nil: errors.New("the apply failed"), 404.0: api.Problemf(api.CodeNotFound, "no such node")} {
		var out strings.Builder
		(&App{Env: Env{Stderr: &out}, Output: "json"}).PrintError(err)
		var got map[string]any
		if bad := json.Unmarshal([]byte(out.String()), &got); bad != nil || got["status"] != want {
			t.Errorf("got %s, want status %v", &out, want)
		}
	}
}

// Errors may quote untrusted text from a machine.
func TestErrorsAreSanitized(t *testing.T) {
	var b bytes.Buffer
	a := &App{Env: Env{Stderr: &b}}
	p := api.Problemf(api.CodeConflict, "setup failed: \x1b]0;owned\a\x1b[2J\u009b1m \u202eno sa ti sdaer ti\u2028\u2066\u200b")
	p.Errors, p.Allowed = []api.FieldError{{Field: "\x1b[1m", Message: "\r"}}, []string{"\x1b[0m"}
	a.PrintError(p)
	if got := strings.ReplaceAll(b.String(), "\n", ""); slices.ContainsFunc([]rune(got), func(r rune) bool { return r != ' ' && !unicode.IsGraphic(r) }) {
		t.Errorf("%q", got)
	}
}

// A misparsed duration must never become a longer one: 0 seconds means no expiry to the
// API, and an overflow can produce any value.
func TestParseDays(t *testing.T) {
	for in, want := range map[string]time.Duration{
		"1s": time.Second, "12h": 12 * time.Hour, "90d": 90 * 24 * time.Hour, "106751d": 106751 * 24 * time.Hour,
		// invalid
		"": 0, "0": 0, "0d": 0, "-1h": 0, "-1d": 0, "d": 0, "1.5d": 0, "30": 0, "\u00fc": 0,
		"1ns": 0, "999ms": 0,
		"106752d": 0, "1000000d": 0, "99999999999d": 0, "-9223372036854775808d": 0, "99999999999999999999d": 0,
	} {
		got, err := parseDuration(in)
		if got != want || (err == nil) != (want != 0) {
			t.Errorf("parseDuration(%q) = %v, %v; want %v", in, got, err, want)
		}
	}
}

func TestHintNamesTheProxyOnlyIfItWasUsed(t *testing.T) {
	for name, value := range map[string]string{"https_proxy": "http://proxy:3128", "no_proxy": "direct.invalid"} {
		t.Setenv(name, value)
		t.Setenv(strings.ToUpper(name), value)
	}
	a := new(App)
	for host, want := range map[string]bool{"control.invalid": true, "direct.invalid": false, "127.0.1.1": false} {
		hint := a.HintFor(&client.Unreachable{URL: "https://" + host + ":8443", Err: errors.New("Forbidden")})
		if got := strings.Contains(hint, "add "+host+" to no_proxy"); got != want {
			t.Errorf("%s: the hint is %q", host, hint)
		}
	}
}
