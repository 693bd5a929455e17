package inventory

import (
	"encoding/json"
	"regexp"
	"strings"
	"unicode"
)

// Redacted is the text that replaces a secret.
const Redacted = "REDACTED"

// secretKeys lists the JSON keys whose values are secret, at any depth. Keys are compared in
// lowercase, with every character other than a letter or digit replaced by an
// underscore.
var secretKeys = map[string]bool{
	"root_shadow":    true,
	"rabbitmq":       true,
	"rabbitmq_dns":   true,
	"muster_bus":     true,
	"user_password":  true,
	"root_password":  true,
	"admin_password": true,
	"password":       true,
	"passwd":         true,
	"api_key":        true,
	"token":          true,
}

// longestSecret is the length of the longest key in secretKeys.
const longestSecret = len("admin_password")

// secretArgs matches secrets passed as key=value in a command line.
var secretArgs = regexp.MustCompile(
	`(?i)\b(root_shadow|rabbitmq(?:_dns)?|muster[._](?:bus|once)|[a-z_]*password|passwd|api_key|token)=` +
		`("[^"]*"|'[^']*'|[^\s,]*)`)

// Redact returns sysinfo, the JSON object in which a machine describes itself, as canonical JSON with
// its secrets replaced. Errors are *api.Problem with api.CodeInvalid.
func Redact(sysinfo []byte) (json.RawMessage, error) {
	root, err := decode(sysinfo)
	if err != nil {
		return nil, err
	}
	return encode(redactValue(root))
}

// issuedKeys matches the API keys and tokens that muster issues.
var issuedKeys = regexp.MustCompile(`\b(mus(?:op)?_[A-Za-z0-9_-]{12}_)[A-Za-z0-9_-]+`)

// RedactLine replaces the secrets in a line of text, such as a kernel command line or
// script output.
func RedactLine(s string) string {
	if strings.Contains(s, "=") { // skip the regexp for most strings
		s = secretArgs.ReplaceAllString(s, "$1="+Redacted)
	}
	if strings.Contains(s, "mus") { // every match of issuedKeys begins with this
		s = issuedKeys.ReplaceAllString(s, "${1}"+Redacted)
	}
	return s
}

// redactValue returns the decoded JSON value v with its secrets replaced. Lists and objects are modified
// in place.
func redactValue(v any) any {
	switch v := v.(type) {
	case string:
		return RedactLine(v)
	case []any:
		for i := range v {
			v[i] = redactValue(v[i])
		}
	case map[string]any:
		for k, e := range v {
			if isSecret(k) {
				v[k] = Redacted
				continue
			}
			v[k] = redactValue(e)
		}
	}
	return v
}

// isSecret reports whether a JSON key is in secretKeys, once it is normalized.
func isSecret(key string) bool {
	// Normalize the key in a fixed buffer, which avoids an allocation for each key of a sysinfo.
	var plain [longestSecret]byte
	n := 0
	for _, r := range key {
		if n == len(plain) {
			return false
		}
		r = unicode.ToLower(r)
		isLetter := 'a' <= r && r <= 'z'
		isDigit := '0' <= r && r <= '9'
		if !isLetter && !isDigit {
			r = '_'
		}
		plain[n] = byte(r)
		n++
	}
	return secretKeys[string(plain[:n])]
}
