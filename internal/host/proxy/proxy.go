// Package proxy holds the node's HTTP proxy setting: the variables http_proxy, https_proxy and
// no_proxy, from the environment or else from a file in the state directory.
//
// Like the environment, the setting is global to the process. The file is read at every use, so a
// running agent notices when an enrollment or an operator changes it. Errors must never quote a value,
// because a proxy's URL may contain a password.
package proxy

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"unicode"

	"golang.org/x/net/http/httpproxy"

	"muster.internal/client"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
)

// File returns the path of the file that holds the proxy setting in the given state directory. The file
// has the format of a systemd environment file.
func File(state string) string { return filepath.Join(state, "proxy.env") }

var stateDir atomic.Value // string

// UseStateDir selects the directory whose file Load reads.
func UseStateDir(state string) { stateDir.Store(state) }

// Settings are valid proxy variables. The zero value means direct connections.
type Settings struct{ config httpproxy.Config }

// IsSet reports whether there is a proxy.
func (s Settings) IsSet() bool { return s.config.HTTPProxy+s.config.HTTPSProxy != "" }

// Load returns the proxy setting from the environment, or else the one saved in the state directory.
func Load() (Settings, error) {
	s, err := parse(os.Getenv)
	if err != nil {
		return s, err
	}
	state, _ := stateDir.Load().(string)
	if s.IsSet() || state == "" {
		return s, nil
	}
	text, err := textfile.From(os.ReadFile(File(state)))
	if errors.Is(err, fs.ErrNotExist) {
		return s, nil
	}
	if err == nil {
		s, err = parseFile(string(text))
	}
	if err != nil {
		return Settings{}, fmt.Errorf("cannot use the proxy setting in %s: %w", File(state), err)
	}
	return s, nil
}

// SaveEnvironment stores the environment's proxy setting in the state directory. It reports false if the
// environment sets no proxy.
func SaveEnvironment(state string) (saved bool, err error) {
	s, err := parse(os.Getenv)
	if err != nil {
		return false, err
	}
	if !s.IsSet() {
		return false, nil
	}
	text := fmt.Sprintf("http_proxy=%s\nhttps_proxy=%s\nno_proxy=%s\n", s.config.HTTPProxy, s.config.HTTPSProxy, s.config.NoProxy)
	err = atomicfile.Replace(File(state), []byte(text), 0o600)
	return err == nil, err
}

func parseFile(text string) (Settings, error) {
	values := map[string]string{}
	for i, line := range strings.Split(text, "\n") {
		line = strings.TrimSpace(line)
		if line == "" || line[0] == '#' {
			continue
		}
		name, value, ok := strings.Cut(line, "=")
		name = strings.ToLower(strings.TrimSpace(name))
		if !ok || !slices.Contains([]string{"http_proxy", "https_proxy", "no_proxy"}, name) {
			return Settings{}, fmt.Errorf("line %d must begin with http_proxy=, https_proxy= or no_proxy=", i+1)
		}
		values[name] = strings.Trim(value, ` "'`)
	}
	return parse(func(name string) string { return values[name] })
}

// parse reads the proxy variables through lookup, and normalizes them to a form that Go, apt and libcurl all
// interpret alike. A variable in upper case takes precedence over the one in lower case.
func parse(lookup func(string) string) (s Settings, err error) {
	get := func(name string) string {
		return strings.TrimSpace(cmp.Or(lookup(strings.ToUpper(name)), lookup(name)))
	}
	if s.config.HTTPProxy, err = client.ParseProxyURL("http_proxy", get("http_proxy")); err != nil {
		return Settings{}, err
	}
	if s.config.HTTPSProxy, err = client.ParseProxyURL("https_proxy", get("https_proxy")); err != nil {
		return Settings{}, err
	}
	hosts := strings.FieldsFunc(get("no_proxy"), func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
	s.config.NoProxy = strings.ReplaceAll(strings.Join(hosts, ","), "*.", ".")
	return s, nil
}

// ForRequest is the Proxy function of an http.Transport.
func ForRequest(r *http.Request) (*url.URL, error) {
	s, err := Load()
	if err != nil {
		return nil, err
	}
	return s.config.ProxyFunc()(r.URL)
}

// Environment returns the proxy variables for a program that downloads, each in lower and upper case. It adds
// localhost to no_proxy, so that the program, like the agent, reaches this machine directly.
func (s Settings) Environment() (all []string) {
	if !s.IsSet() || slices.Contains(strings.Split(s.config.NoProxy, ","), "*") {
		return nil // no_proxy=* disables the proxy, but apt does not understand that value
	}
	direct := strings.TrimPrefix(s.config.NoProxy+",localhost,127.0.0.1", ",")
	add := func(name, value string) {
		if value != "" {
			all = append(all, name+"="+value, strings.ToUpper(name)+"="+value)
		}
	}
	add("http_proxy", s.config.HTTPProxy)
	add("https_proxy", s.config.HTTPSProxy)
	add("no_proxy", direct)
	return all
}

// Redact removes the proxies' passwords from the URLs in a program's output.
func (s Settings) Redact(output string) string {
	for _, address := range []string{s.config.HTTPProxy, s.config.HTTPSProxy} {
		u, _ := url.Parse(address) // checked by client.ParseProxyURL
		if password, _ := u.User.Password(); password != "" {
			_, escaped, _ := strings.Cut(u.User.String(), ":")
			output = strings.NewReplacer(":"+password+"@", ":xxxxx@", ":"+escaped+"@", ":xxxxx@").Replace(output)
		}
	}
	return output
}
