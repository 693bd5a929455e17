package api

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"time"

	"muster.internal/api/resource"
)

// A Document is a kind of data that agents upload. The control plane keeps each node's newest
// upload of each kind.
type Document string

// The kinds of document, each with the Go type of its content.
const (
	ReportDocument   Document = "report"   // resource.Report
	HealthDocument   Document = "health"   // []PlacementHealth
	OwnedDocument    Document = "owned"    // []resource.Owned
	ProfileDocument  Document = "profile"  // Profile
	RefreshDocument  Document = "refresh"  // RefreshRequest
	SoftwareDocument Document = "software" // SoftwareSummary
	ServicesDocument Document = "services" // Services
)

// A StoredQuery is an agent's question which of its uploads the control plane has stored.
type StoredQuery struct {
	// Starting is set on the first query after an agent has started. The control plane then records
	// that the machine was seen, as it does for a RefreshRequest.
	Starting bool `json:"starting,omitempty"`
}

// StoredDocuments holds a digest of each upload that the control plane has stored from a node's agent.
// The digests are computed from the stored content. If the control plane altered an upload on arrival,
// the digest therefore does not match what the agent sent.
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
		// The digest leaves out the disks, because the control plane normalizes them before storing
		// them. Sysinfo describes the disks too, so a change is still noticed.
		d.Disks = nil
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

// nonNil returns an empty list in place of nil, so that both have the same JSON encoding.
func nonNil[T any](list []T) []T {
	if list == nil {
		return []T{}
	}
	return list
}

// ReportDigest returns the SHA-256 digest of a report without its times and trigger, so that
// applying a declaration again with the same result yields the same digest. It also calls onLine with
// the JSON encoding of each of the report's lines. onLine must not keep the slice, which is reused.
func ReportDigest(r resource.Report, onLine func(line []byte)) ([]byte, error) {
	var text bytes.Buffer
	sum, encoder := sha256.New(), json.NewEncoder(&text)
	for i := range r.Lines {
		text.Reset()
		if err := encoder.Encode(&r.Lines[i]); err != nil {
			return nil, err
		}
		sum.Write(text.Bytes())
		onLine(text.Bytes())
	}
	r.Lines = nil // they were hashed above
	r.Started, r.Finished = time.Time{}, time.Time{}
	r.Trigger = ""
	err := json.NewEncoder(sum).Encode(r)
	return sum.Sum(nil), err
}
