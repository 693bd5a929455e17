package module

import (
	"slices"
	"strings"
)

// WebhookOrigin returns the scheme and host of a webhook URL. The user name, path and query
// may hold secrets.
func WebhookOrigin(address string) string {
	scheme, rest, is := strings.Cut(address, "://")
	if !is {
		return "(invalid URL)"
	}
	if end := strings.IndexAny(rest, `/?#\`); end >= 0 {
		rest = rest[:end]
	}
	return scheme + "://" + rest[strings.LastIndexByte(rest, '@')+1:]
}

// Redacted returns a copy of m for read-only callers, with webhook URLs reduced to
// their scheme and host.
func (m Module) Redacted() Module {
	m.OnExpunge = slices.Clone(m.OnExpunge)
	for i := range m.OnExpunge {
		if h := &m.OnExpunge[i]; h.Webhook != "" {
			h.Webhook = WebhookOrigin(h.Webhook)
		}
	}
	return m
}
