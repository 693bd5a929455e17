package module

import (
	"slices"
	"strings"

	"muster.internal/api/resource"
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
// their scheme and host, and without the queries of download URLs.
func (m Module) Redacted() Module {
	m.Resources = redactURLs(m.Resources)
	if m.HandOver != nil {
		h := *m.HandOver
		h.Leaving, h.Arriving = redactURLs(h.Leaving), redactURLs(h.Arriving)
		m.HandOver = &h
	}
	m.OnExpunge = slices.Clone(m.OnExpunge)
	for i := range m.OnExpunge {
		if h := &m.OnExpunge[i]; h.Webhook != "" {
			h.Webhook = WebhookOrigin(h.Webhook)
		}
	}
	return m
}

func redactURLs(all []resource.Resource) []resource.Resource {
	all = slices.Clone(all)
	for i := range all {
		all[i] = all[i].WithRedactedURL()
	}
	return all
}
