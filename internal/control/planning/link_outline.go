package planning

import (
	"crypto/sha256"
	"encoding/json"
	"slices"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/planner"
)

// An agent's apply report and its list of owned resources are each stored with an outline. That is the same
// JSON document without the details that planning and the status never read, such as hashes and times. It
// is a fraction of the size, and its list is equal on all nodes that run the same modules. So reading the
// whole fleet decodes few lists, and keeps few in memory.

// maxOutlined is the size in bytes above which a document is stored without an outline, so that handling
// it needs no further copies in memory. Readers then decode the document itself.
const maxOutlined = 1 << 20

// selectOutline is the SQL expression for a row's outline, or for its document if it has none.
const selectOutline = `CASE WHEN outline = '' THEN document ELSE outline END`

// OutlineReport returns the outline of the report r, whose JSON has the given size in bytes.
func OutlineReport(r resource.Report, size int) (string, error) {
	if size > maxOutlined {
		return "", nil
	}
	r.Lines = slices.Clone(r.Lines)
	for i := range r.Lines {
		r.Lines[i].Differences = nil
	}
	outline, err := json.Marshal(r)
	return string(outline), err
}

// OutlineOwned returns the outline of a []resource.Owned that is encoded as JSON.
func OutlineOwned(document string) (string, error) {
	if len(document) > maxOutlined {
		return "", nil
	}
	var entries []struct {
		Ref resource.Ref `json:"ref"` // hides the embedded field, which may hold a digest of the Ref
		planner.Owned
	}
	if err := json.Unmarshal(ReadOnlyBytes(document), &entries); err != nil {
		return "", err
	}
	outline, err := json.Marshal(entries)
	return string(outline), err
}

// sharedLists holds decoded lists by the digest of their JSON. The lists must not be modified.
type sharedLists[T any] map[[sha256.Size]byte][]T

// decode returns the list in text, which it decodes only if it has not seen that text before.
func (s sharedLists[T]) decode(text []byte) ([]T, error) {
	digest := sha256.Sum256(text)
	list, found := s[digest]
	if found || len(text) == 0 {
		return list, nil
	}
	list = make([]T, 0, estimateRefs(text))
	if err := json.Unmarshal(text, &list); err != nil {
		return nil, err
	}
	s[digest] = list
	return list, nil
}
