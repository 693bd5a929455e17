package api

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"time"

	"muster.internal/api/resource"
)

// A Document is a kind of upload of which the control plane keeps a node's newest.
type Document string

// The documents, with their types.
const (
	ReportDocument   Document = "report"   // resource.Report
	HealthDocument   Document = "health"   // []PlacementHealth
	OwnedDocument    Document = "owned"    // []resource.Owned
	ProfileDocument  Document = "profile"  // Profile
	RefreshDocument  Document = "refresh"  // RefreshRequest
	SoftwareDocument Document = "software" // SoftwareSummary
	ServicesDocument Document = "services" // Services
)

// A StoredQuery asks which documents the control plane has.
type StoredQuery struct {
	// Starting is set on an agent's first query. The machine then counts as seen, as after a refresh.
	Starting bool `json:"starting,omitempty"`
}

// StoredDocuments describes what the control plane has stored for a node. The digests are of the
// stored content, so a document that was changed on arrival differs from the one that was sent.
type StoredDocuments struct {
	Digests map[Document]string `json:"digests,omitempty"` // as from DocumentDigest
}

// DocumentDigest returns the kind of a document and its SHA-256 digest, in hexadecimal. Both are
// empty if v is not a document or cannot be encoded.
func DocumentDigest(v any) (kind Document, digest string) {
	switch d := v.(type) {
	case resource.Report:
		sum, err := ReportDigest(d, func([]byte) {})
		if err != nil {
			return "", ""
		}
		return ReportDocument, hex.EncodeToString(sum)
	case []PlacementHealth:
		kind, v = HealthDocument, nonNil(d)
	case []resource.Owned:
		kind, v = OwnedDocument, nonNil(d)
	case Profile:
		kind = ProfileDocument
	case SoftwareSummary:
		kind = SoftwareDocument
	case Services:
		kind = ServicesDocument
	case RefreshRequest:
		d.Disks = nil // the control plane normalizes them, and Sysinfo has them too
		kind, v = RefreshDocument, d
	default:
		return "", ""
	}
	text, err := json.Marshal(v)
	if err != nil {
		return "", ""
	}
	sum := sha256.Sum256(text)
	return kind, hex.EncodeToString(sum[:])
}

func nonNil[T any](list []T) []T {
	if list == nil {
		return []T{}
	}
	return list
}

// ReportDigest returns the SHA-256 digest of a report without its times and trigger, so that repeated
// applies with the same result compare equal. It passes the JSON encoding of each line to use, which
// must not keep it.
func ReportDigest(r resource.Report, use func(line []byte)) ([]byte, error) {
	var text bytes.Buffer
	sum, encoder := sha256.New(), json.NewEncoder(&text)
	for i := range r.Lines {
		text.Reset()
		if err := encoder.Encode(&r.Lines[i]); err != nil {
			return nil, err
		}
		sum.Write(text.Bytes())
		use(text.Bytes())
	}
	r.Started, r.Finished, r.Trigger, r.Lines = time.Time{}, time.Time{}, "", nil
	err := json.NewEncoder(sum).Encode(r)
	return sum.Sum(nil), err
}
