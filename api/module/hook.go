package module

import (
	"slices"
	"strings"
)

// Receiver is what may be shown of a webhook's URL, its scheme and host: names, paths
// and queries may hold secrets.
func Receiver(address string) string {
	scheme, rest, is := strings.Cut(address, "://")
	if !is {
		return "a URL that cannot be read"
	}
	if end := strings.IndexAny(rest, `/?#\`); end >= 0 {
		rest = rest[:end]
	}
	return scheme + "://" + rest[strings.LastIndexByte(rest, '@')+1:]
}

// Redacted is a module as it is shown to whoever may not change it: of its webhooks
// with the receivers alone.
func (m Module) Redacted() Module {
	m.OnExpunge = slices.Clone(m.OnExpunge)
	for i := range m.OnExpunge {
		if h := &m.OnExpunge[i]; h.Webhook != "" {
			h.Webhook = Receiver(h.Webhook)
		}
	}
	return m
}
