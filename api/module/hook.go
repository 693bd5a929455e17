package module

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// WebhookOrigin returns the scheme and host of a webhook URL, such as "https://example.net". It
// drops the user name, path and query, because they may hold secrets.
func WebhookOrigin(address string) string {
	scheme, rest, hasScheme := strings.Cut(address, "://")
	if !hasScheme {
		return "(invalid URL)"
	}
	if end := strings.IndexAny(rest, `/?#\`); end >= 0 {
		rest = rest[:end]
	}
	return scheme + "://" + rest[strings.LastIndexByte(rest, '@')+1:]
}

// Redacted returns a copy of m that may be shown to API users with read-only access. It reduces
// webhook URLs to their scheme and host. It hides the fields of resources that may hold a secret,
// and the entries of m.Values that those fields refer to.
func (m Module) Redacted() Module {
	values := m.Values
	originalValue := func(name string) (string, bool) { return values[strings.TrimPrefix(name, ValuePrefix)], true }
	m.Values = maps.Clone(values)
	hideValuesUsedBy := func(text string) {
		for name, v := range m.Values {
			if v != "" && strings.Contains(text, ValuePrefix+name) {
				m.Values[name] = resource.Hidden
			}
		}
	}
	redact := func(all []resource.Resource) []resource.Resource {
		all = slices.Clone(all)
		for i := range all {
			address := all[i].DownloadURL()
			// A URL that looks harmless as a template may get its credentials from a value.
			if filled, _ := fillText(address, originalValue, false); resource.PublicURL(filled) != filled {
				hideValuesUsedBy(address)
			}
			all[i] = all[i].Redacted(hideValuesUsedBy)
		}
		return all
	}
	m.Resources = redact(m.Resources)
	if m.HandOver != nil {
		m.HandOver = new(*m.HandOver)
		m.HandOver.Leaving, m.HandOver.Arriving = redact(m.HandOver.Leaving), redact(m.HandOver.Arriving)
	}
	m.OnExpunge = slices.Clone(m.OnExpunge)
	for i := range m.OnExpunge {
		if h := &m.OnExpunge[i]; h.Webhook != "" {
			h.Webhook = WebhookOrigin(h.Webhook)
		}
	}
	return m
}

// checkNotRedacted reports an error for each secret in m that Redacted has replaced with a
// placeholder. Deploying m would put the placeholders on nodes instead of the secrets.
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
