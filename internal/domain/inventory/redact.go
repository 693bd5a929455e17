package inventory

import (
	"encoding/json"
	"regexp"
	"strings"
	"unicode"
)

// Redacted stands where a secret stood.
const Redacted = "REDACTED"

// secretKeys, without case and with every sign other than letters and digits
// read as an underscore, hold a secret wherever they stand.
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

const longestSecret = len("admin_password")

// secretArgs are the same secrets inside a command line.
var secretArgs = regexp.MustCompile(`(?i)\b(root_shadow|rabbitmq(?:_dns)?|muster[._](?:bus|once)|[a-z_]*password|passwd|api_key|token)=("[^"]*"|'[^']*'|[^\s,]*)`)

// Redact strikes secrets out of a sysinfo object and spells it canonically.
// Errors are *api.Problem, invalid.
func Redact(sysinfo []byte) (json.RawMessage, error) {
	root, err := decode(sysinfo)
	if err != nil {
		return nil, err
	}
	return encode(redact(root))
}

// ownKeys are keys and tokens that muster itself gave out, wherever they stand.
var ownKeys = regexp.MustCompile(`\b(mus(?:op)?_[A-Za-z0-9_-]{12}_)[A-Za-z0-9_-]+`)

// RedactLine strikes secrets out of a line: a kernel's command line, or what a
// script said.
func RedactLine(s string) string {
	if strings.Contains(s, "=") { // few texts are lines of arguments
		s = secretArgs.ReplaceAllString(s, "$1="+Redacted)
	}
	if strings.Contains(s, "mus") {
		s = ownKeys.ReplaceAllString(s, "${1}"+Redacted)
	}
	return s
}

func redact(v any) any {
	switch v := v.(type) {
	case string:
		return RedactLine(v)
	case []any:
		for i := range v {
			v[i] = redact(v[i])
		}
	case map[string]any:
		for k, e := range v {
			if isSecret(k) {
				v[k] = Redacted
				continue
			}
			v[k] = redact(e)
		}
	}
	return v
}

// isSecret tells whether what stands under a key is a secret.
func isSecret(key string) bool {
	var plain [longestSecret]byte
	n := 0
	for _, r := range key {
		if n == len(plain) {
			return false
		}
		r = unicode.ToLower(r)
		if r < 'a' || r > 'z' {
			if r < '0' || r > '9' {
				r = '_'
			}
		}
		plain[n] = byte(r)
		n++
	}
	return secretKeys[string(plain[:n])]
}
