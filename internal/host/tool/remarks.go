package tool

import "fmt"

// Remarks collects descriptions of the side effects of a driver's changes, until a report takes them. They
// are grouped by the key of the changed resource, such as its path or name. The zero value is ready to use.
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
