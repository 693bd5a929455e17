package status

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"maps"
	"slices"
	"sort"
	"strings"

	"muster.internal/api"
)

// A position is a machine's place in one sort order: the values by which it is sorted. A page cursor
// encodes a position rather than an offset, so that adding or removing a machine between two requests
// does not make the list repeat or skip other machines.
type position struct {
	Sort   api.MachineSort `json:"s"`
	Number int64           `json:"n,omitempty"`
	Text   string          `json:"t,omitempty"`
	Name   string          `json:"a"`
	ID     string          `json:"i"`
}

func (e *entry) position(by api.MachineSort) position {
	p := position{Sort: by, Name: e.Name, ID: e.ID}
	switch by {
	case api.SortByStatus:
		p.Number = int64(slices.Index(api.MachineStatuses, e.Status))
	case api.SortByRack:
		p.Text = e.Rack
		if e.Rack == "" {
			p.Number = 1 // servers without a rack come last
		}
	case api.SortBySerial:
		p.Text = e.Serial
	case api.SortByCPUs:
		p.Number = e.CPUs
	case api.SortByMemory:
		p.Number = e.MemoryMiB
	case api.SortByLastSeen:
		p.Number = e.LastSeen.Unix()
	}
	return p
}

func (p position) compare(o position) int {
	return cmp.Or(cmp.Compare(p.Number, o.Number), strings.Compare(p.Text, o.Text), strings.Compare(p.Name, o.Name),
		strings.Compare(p.ID, o.ID))
}

func compareBy(by api.MachineSort) func(a, b *entry) int {
	return func(a, b *entry) int { return a.position(by).compare(b.position(by)) }
}

func (p position) encode() string {
	text, _ := json.Marshal(p) // strings and numbers always encode
	return base64.RawURLEncoding.EncodeToString(text)
}

// parseCursor decodes a cursor, which must come from a list with the given sort order.
func parseCursor(cursor string, by api.MachineSort) (p position, err error) {
	invalid := func() error {
		return api.Invalid("after", "is not a cursor of a list sorted by %s; start again from the first page", by)
	}
	text, err := base64.RawURLEncoding.DecodeString(cursor)
	if err != nil {
		return p, invalid()
	}
	if err := json.Unmarshal(text, &p); err != nil {
		return p, invalid()
	}
	if p.Sort != by {
		return p, invalid()
	}
	return p, nil
}

// A matcher tests machines against an api.MachineViewFilter. It ignores the filter's Status, because each
// page of a list also reports how many machines of every status match the rest of the filter.
type matcher struct {
	named          map[*entry]bool // the servers that the filter's name selects; nil if it has no name
	words          []string
	selector       api.Selector
	needsAttention bool
	imageDigest    string
}

func (s *Snapshot) newMatcher(f api.MachineViewFilter) (m matcher, err error) {
	m.needsAttention, m.imageDigest = f.NeedsAttention, f.ImageDigest
	if f.Name != "" {
		m.named = map[*entry]bool{}
		for _, e := range parseReference(f.Name).lookUp(s.entries()) {
			m.named[e] = true
		}
	}
	for _, word := range strings.Fields(strings.ToLower(f.Search)) {
		// A MAC address is normalized, unless it has no separators and so could also be a serial number.
		if mac, err := api.ParseMAC(word); err == nil && strings.ContainsAny(word, ":-.") {
			word = mac
		}
		m.words = append(m.words, word)
	}
	m.selector, err = selectorKeys.Parse(f.Selector, func(yield func(api.Attributes) bool) {
		for _, e := range s.entries() {
			if !yield(e.attributes()) {
				return
			}
		}
	})
	return m, err
}

func (m *matcher) matchesAll() bool {
	hasNoTerms := m.named == nil && len(m.words) == 0 && len(m.selector) == 0
	return hasNoTerms && !m.needsAttention && m.imageDigest == ""
}

func (m *matcher) matches(e *entry) bool {
	if m.named != nil && !m.named[e] {
		return false
	}
	if m.needsAttention && e.Attention == nil {
		return false
	}
	if m.imageDigest != "" && !slices.Contains(e.imageDigests[:], m.imageDigest) {
		return false
	}
	for _, word := range m.words {
		if !strings.Contains(e.searchText, word) {
			return false
		}
	}
	return m.selector.Matches(e.attributes())
}

// selectorKeys adds the key "status" to the selector keys of a machine. Only the listing of machines accepts
// this key, so no stored selector can make access or placement depend on a machine's status.
var selectorKeys = func() api.SelectorKeys {
	keys := api.MachineSelectorKeys
	keys.States = maps.Clone(keys.States)
	keys.States["status"] = api.Strings(api.MachineStatuses)
	return keys
}()

// attributes returns what a selector can match of the server, including its status.
func (e *entry) attributes() api.Attributes {
	a := e.Attributes(func() *api.SoftwareSummary { return e.software })
	property := a.Property
	a.Property = func(key string) string {
		if key == "status" {
			return string(e.Status)
		}
		return property(key)
	}
	return a
}

// List returns one page of servers.
func (s *Snapshot) List(f api.MachineViewFilter) (page api.MachineViewPage, err error) {
	f.Sort = cmp.Or(f.Sort, api.SortByName)
	if f.Limit <= 0 {
		f.Limit = api.DefaultPageSize
	}
	m, err := s.newMatcher(f)
	if err != nil {
		return page, err
	}
	if err := api.OneOf("sort", f.Sort, api.MachineSorts); err != nil {
		return page, err
	}
	if f.Status != "" {
		if err := f.Status.CheckChoice(); err != nil {
			return page, api.Invalid("status", "%v", err)
		}
	}
	rest, err := s.remaining(f)
	if err != nil {
		return page, err
	}
	page = api.MachineViewPage{Items: []api.MachineView{}, Counts: s.countMatches(&m), AsOf: s.AsOf()}
	for status, n := range page.Counts {
		if f.Status == "" || string(f.Status) == status {
			page.Total += n
		}
	}
	walk := slices.All(rest)
	if f.Descending {
		walk = slices.Backward(rest)
	}
	var last *entry
	for _, e := range walk {
		hasStatus := f.Status == "" || e.Status == f.Status
		if !hasStatus || !m.matches(e) {
			continue
		}
		if len(page.Items) == min(f.Limit, api.MaxPageSize) {
			page.Next = last.position(f.Sort).encode()
			break
		}
		page.Items = append(page.Items, e.MachineView)
		last = e
	}
	return page, nil
}

// remaining returns the servers that follow the filter's cursor in the requested direction. The result is always
// in ascending order.
func (s *Snapshot) remaining(f api.MachineViewFilter) ([]*entry, error) {
	all := s.sorted[f.Sort]
	if f.After == "" {
		return all, nil
	}
	cursor, err := parseCursor(f.After, f.Sort)
	if err != nil {
		return nil, err
	}
	if f.Descending {
		end := sort.Search(len(all), func(i int) bool { return all[i].position(f.Sort).compare(cursor) >= 0 })
		return all[:end], nil
	}
	start := sort.Search(len(all), func(i int) bool { return all[i].position(f.Sort).compare(cursor) > 0 })
	return all[start:], nil
}

// countMatches counts the servers that m matches, by status.
func (s *Snapshot) countMatches(m *matcher) map[string]int {
	if m.matchesAll() {
		return s.totals.machines
	}
	matching := map[string]int{}
	for _, e := range s.entries() {
		if m.matches(e) {
			matching[string(e.Status)]++
		}
	}
	return matching
}
