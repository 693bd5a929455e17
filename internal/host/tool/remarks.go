package tool

import "fmt"

// Remarks holds the side effects of a driver's changes until a report mentions them, by the key of
// the resource. The zero value is empty.
type Remarks struct{ byKey map[string][]string }

// Add records a side effect.
func (r *Remarks) Add(key, format string, args ...any) {
	if r.byKey == nil {
		r.byKey = map[string][]string{}
	}
	r.byKey[key] = append(r.byKey[key], fmt.Sprintf(format, args...))
}

// Count returns how many side effects one resource has.
func (r *Remarks) Count(key string) int { return len(r.byKey[key]) }

// Take returns and forgets the side effects of changing one resource.
func (r *Remarks) Take(key string) []string {
	defer delete(r.byKey, key)
	return r.byKey[key]
}
