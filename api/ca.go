package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/pem"
	"time"
)

// CAService rotates the control plane's certificate authority (CA).
type CAService interface {
	// CAStatus returns the CA's versions. During a rotation, it also lists the nodes, booters and
	// tokens that still depend on the old CA.
	CAStatus(ctx context.Context) (CAStatus, error)
	// RotateCA adds a new CA. The old one stays valid until RetireCA. It returns CodeConflict if
	// a rotation is in progress.
	RotateCA(ctx context.Context) (CAStatus, error)
	// RetireCA ends a rotation, after which the old CA's node certificates are refused. It
	// returns CodeConflict if anything depends on the old CA, unless r.Force is set.
	RetireCA(ctx context.Context, r RetireCARequest) (CAStatus, error)
}

// The operations of CAService.
var (
	OpCAStatus = &Operation{
		Route: "GET /v1/ca", Actions: []Action{ActKeyRead},
		ID: "get-ca", Summary: "Get the CA's versions and what depends on an old one",
	}
	OpRotateCA = &Operation{
		Route: "POST /v1/ca/rotate", Actions: []Action{ActCARotate},
		ID: "rotate-ca", Summary: "Add a new CA, and keep trusting the old one",
	}
	OpRetireCA = &Operation{
		Route: "POST /v1/ca/retire", Actions: []Action{ActCARotate}, DryRun: true,
		ID: "retire-ca", Summary: "Stop trusting the old CA",
	}
)

// A RetireCARequest holds the options of RetireCA.
type RetireCARequest struct {
	Force bool `json:"force,omitempty"`
}

// A CAState is the role of one version of the CA.
type CAState string

const (
	CACurrent CAState = "current" // signs node certificates
	CAOld     CAState = "old"     // replaced, and still trusted
	CARetired CAState = "retired"
)

// A CAVersion is one CA certificate of an installation.
type CAVersion struct {
	Version     int64      `json:"version"`
	State       CAState    `json:"state"`
	Fingerprint string     `json:"fingerprint"` // hex SHA-256 of the certificate
	CreatedAt   time.Time  `json:"created_at"`
	NotAfter    time.Time  `json:"not_after"`
	RetiredAt   *time.Time `json:"retired_at,omitempty"`
}

// A CADependent is a node or booter that has not yet confirmed that it trusts the current CA, or
// an unused enrollment token that contains the fingerprint of an old CA.
type CADependent struct {
	Kind string `json:"kind"` // one of CADependentKinds
	ID   string `json:"id"`
	Name string `json:"name,omitempty"` // a node's hostname, or a token's comment
}

// CADependentKinds lists the values of CADependent.Kind.
var CADependentKinds = []string{"node", "booter", "token"}

// MaxCADependents is the number of dependents of each kind that a CAStatus lists.
const MaxCADependents = 100

// CAStatus describes the CA and the progress of its rotation.
type CAStatus struct {
	Versions        []CAVersion    `json:"versions"` // oldest first
	Rotating        bool           `json:"rotating"` // an old CA is still trusted
	Dependents      []CADependent  `json:"dependents,omitempty"`
	DependentCounts map[string]int `json:"dependent_counts,omitempty"` // by kind, including those not listed
}

// DescribeDependents returns a phrase such as "2 nodes, 1 booter", or "" if there are none.
func (s CAStatus) DescribeDependents() string {
	var counts []string
	for _, kind := range CADependentKinds {
		if n := s.DependentCounts[kind]; n > 0 {
			counts = append(counts, Count(n, kind))
		}
	}
	return JoinList(counts)
}

// CAHeader is the response header that holds the CADigest of the server's current CA certificates.
// A client whose saved certificates have another digest should fetch the current ones from
// Version.CA.
const CAHeader = "Muster-Ca"

// CAProtocolPrefix and the hex fingerprint of a CA form an ALPN protocol name. A client offers such
// a name for each CA that it trusts, and the server presents a certificate from one of those CAs.
// Cross-signing cannot serve this purpose, because muster's CAs allow no intermediates.
const CAProtocolPrefix = "muster-ca/"

// CANamePrefix begins the common name of every muster CA.
const CANamePrefix = "muster CA"

// CADigest returns 32 hex digits that identify a list of PEM certificates.
func CADigest(certificates []byte) string {
	digest, _ := digestCAs(certificates)
	return digest
}

// CAConfirmation returns the value with which a client confirms that it has saved these PEM
// certificates. It is their CADigest if there are several, as during a rotation of the CA. With a
// single certificate there is nothing to confirm, and the result is empty.
func CAConfirmation(certificates []byte) string {
	if digest, count := digestCAs(certificates); count > 1 {
		return digest
	}
	return ""
}

// digestCAs returns the first 128 bits of the SHA-256 hash of PEM certificates, in hex, and the
// number of certificates.
func digestCAs(certificates []byte) (digest string, count int) {
	h := sha256.New()
	for block, rest := pem.Decode(certificates); block != nil; block, rest = pem.Decode(rest) {
		h.Write(block.Bytes)
		count++
	}
	return hex.EncodeToString(h.Sum(nil)[:16]), count
}
