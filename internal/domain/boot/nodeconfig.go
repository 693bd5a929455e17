package boot

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// SmartOS services read node.config with a shell function that prefixes each line
// beginning with a letter, word-splits the result, and evaluates it as root at every
// boot. The values are then pasted into JSON without escaping. So values are
// single-quoted, and any value that would not survive unchanged is rejected.
//
// The file is served as a boot module (type=file) with a hash, and appears as
// /system/boot/node.config. So Decide controls who gets it, it is the same at every boot,
// and it needs neither a storage pool nor an AMQP connection to the booter. No stock service looks there, so
// muster-host copies it to /var/tmp/node.config/node.config. A machine's own
// configuration takes precedence over that file.

const (
	maxConfigKeys  = 64
	maxConfigKey   = 64   // bytes
	maxConfigValue = 1024 // bytes; some tools truncate lines at 2048
)

// Reasons for rejecting a node.config key.
const (
	reasonPoolLayout    = "it controls how a pool is built, which the approved setup determines"
	reasonBooterManaged = "it sets the machine's identity or its servers, which the booter manages"
)

// forbiddenConfigKeys maps each node.config key that a site may not set to the reason.
var forbiddenConfigKeys = map[string]string{
	"layout":             reasonPoolLayout,
	"cache":              reasonPoolLayout,
	"spares":             reasonPoolLayout,
	"width":              reasonPoolLayout,
	"disk_exclude":       reasonPoolLayout,
	"encryption_enabled": reasonPoolLayout,
	"rabbitmq":           reasonBooterManaged,
	"rabbitmq_dns":       reasonBooterManaged,
	"root_shadow":        reasonBooterManaged,
	"hostname":           reasonBooterManaged,
	"dns_resolvers":      reasonBooterManaged,
	"admin_nic":          reasonBooterManaged,
	"admin_ip":           reasonBooterManaged,
	"admin_netmask":      reasonBooterManaged,
	"config_inc_dir":     reasonBooterManaged,
}

// CheckNodeConfig validates a site's node.config entries. On error it also returns the
// first invalid key, if the error concerns one.
func CheckNodeConfig(entries map[string]string) (key string, err error) {
	if len(entries) > maxConfigKeys {
		return "", fmt.Errorf("there are more than %d entries", maxConfigKeys)
	}
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		if reason := forbiddenConfigKeys[key]; reason != "" {
			return key, fmt.Errorf("key %s is not allowed: %s", key, reason)
		}
		if !validConfigKey(key) {
			return key, fmt.Errorf("key %.80q must be at most %d lower-case letters, digits and underscores, starting with a letter", key, maxConfigKey)
		}
		if hasDestructiveWord(key) {
			return key, fmt.Errorf("key %s is not allowed: %s", key, reasonDestroysPools)
		}
		if reason := configFault(entries[key]); reason != "" {
			return key, fmt.Errorf("invalid value of %s: %s", key, reason)
		}
	}
	return "", nil
}

// validConfigKey reports whether s is a lower-case letter followed by such letters, digits and
// underscores, and is not too long.
func validConfigKey(s string) bool {
	if s == "" || len(s) > maxConfigKey || !isLower(s[0]) {
		return false
	}
	for _, c := range []byte(s) {
		if !isLower(c) && !isDigit(c) && c != '_' {
			return false
		}
	}
	return true
}

// configFault returns why SmartOS would not read the node.config value v back
// unchanged, or "".
func configFault(v string) string {
	if len(v) > maxConfigValue {
		return fmt.Sprintf("it is %d bytes; the limit is %d", len(v), maxConfigValue)
	}
	for i := range len(v) {
		switch c := v[i]; {
		case c == '\'':
			return "a single quote would end the quoting and run the rest as a command"
		case c == '"', c == '\\':
			return fmt.Sprintf("%q breaks the JSON that the platform generates from it", c)
		case c == '*', c == '?', c == '[':
			return fmt.Sprintf("%q may be expanded to file names", c)
		case c == '\n', c == '\r':
			return "it contains a line break"
		case c < ' ' || c > '~':
			return fmt.Sprintf("byte %#02x is not printable ASCII", c)
		}
	}
	if strings.TrimSpace(v) != v || strings.Contains(v, "  ") {
		return "the platform collapses repeated spaces and trims leading and trailing ones"
	}
	return ""
}

// NodeConfig returns the node.config file for a decision to serve a SmartOS image. It
// is empty if there are no entries.
func NodeConfig(d Decision) ([]byte, error) {
	if _, err := CheckNodeConfig(d.NodeConfig); err != nil {
		return nil, fmt.Errorf("node.config of machine %s: %w", d.MAC, err)
	}
	all := map[string]string{}
	maps.Copy(all, d.NodeConfig)
	if dns := formatDNS(d.DNS); len(dns) > 0 {
		all["dns_resolvers"] = strings.Join(dns, ",")
	}
	return writeConfig(all), nil
}

// writeConfig formats entries that have already been validated.
func writeConfig(entries map[string]string) []byte {
	if len(entries) == 0 {
		return nil
	}
	b := []byte("# made by muster for this boot: muster boot policy set --node-config\n")
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		b = append(b, key+"='"+entries[key]+"'\n"...)
	}
	return b
}
