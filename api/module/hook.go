package module

import (
	"maps"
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

// Redacted returns a copy of m for read-only callers. It reduces webhook URLs to their scheme
// and host, and hides possible secrets in resources and the values that those use.
func (m Module) Redacted() Module {
	values := m.Values
	original := func(name string) (string, bool) { return values[strings.TrimPrefix(name, ValuePrefix)], true }
	m.Values = maps.Clone(values)
	hideValues := func(text string) {
		for name, v := range m.Values {
			if v != "" && strings.Contains(text, ValuePrefix+name) {
				m.Values[name] = resource.Hidden
			}
		}
	}
	hide := func(all []resource.Resource) []resource.Resource {
		all = slices.Clone(all)
		for i := range all {
			address := all[i].DownloadURL()
			if filled, _ := fillText(address, original, false); resource.PublicURL(filled) != filled {
				hideValues(address) // the credentials may be in a value only
			}
			all[i] = all[i].Redacted(hideValues)
		}
		return all
	}
	m.Resources = hide(m.Resources)
	if m.HandOver != nil {
		m.HandOver = new(*m.HandOver)
		m.HandOver.Leaving, m.HandOver.Arriving = hide(m.HandOver.Leaving), hide(m.HandOver.Arriving)
	}
	m.OnExpunge = slices.Clone(m.OnExpunge)
	for i := range m.OnExpunge {
		if h := &m.OnExpunge[i]; h.Webhook != "" {
			h.Webhook = WebhookOrigin(h.Webhook)
		}
	}
	return m
}

// checkNotRedacted rejects the output of Redacted, which would deploy placeholders.
func (m *Module) checkNotRedacted(report reportFunc) {
	for _, r := range slices.Concat(m.ResourceLists()...) {
		if r.HasHiddenSecrets() {
			report("resources", "%s: %s", r.Ref(), resource.HiddenAdvice)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(m.Values)) {
		if m.Values[name] == resource.Hidden {
			report("values", "%s: %s", name, resource.HiddenAdvice)
		}
	}
}
