// Package erasure chooses how to erase a disk, and signs and verifies certificates of erasure.
package erasure

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
)

// format is the value of the "format" field in a signed certificate. It also starts the signed text, so
// that a signature that the CA made for another purpose cannot pass for that of a certificate of erasure.
const format = "muster certificate of erasure v1"

// A Certificate states that a disk was erased, and that the erasure was verified by reading the disk.
type Certificate struct {
	Machine Machine `json:"machine"`
	// ApprovedBy is the person who requested the erasure, and Reason is what they entered.
	ApprovedBy string `json:"approved_by"`
	Reason     string `json:"reason,omitempty"`
	// ApprovedAt and IssuedAt are read from the control plane's clock.
	ApprovedAt time.Time         `json:"approved_at"`
	IssuedAt   time.Time         `json:"issued_at"`
	Result     api.ErasureResult `json:"erasure"`
}

// A Machine is the machine that erased a disk.
type Machine struct {
	ID       string `json:"id"`
	Hostname string `json:"hostname,omitempty"`
	Serial   string `json:"serial,omitempty"`
}

// A document is a signed certificate.
type document struct {
	Format      string          `json:"format"`
	Certificate json.RawMessage `json:"certificate"`
	CA          string          `json:"ca_fingerprint"` // hex SHA-256 of the CA's DER certificate
	Signature   []byte          `json:"signature"`      // ECDSA, ASN.1
}

var (
	// ErrSignature is returned for a certificate that was altered.
	ErrSignature = errors.New("the certificate of erasure was altered: its signature is not valid")
	// ErrUnknownCA is returned if none of the given CAs is the one that the certificate names.
	ErrUnknownCA = errors.New("the certificate of erasure was signed by another CA")
	errMalformed = errors.New("it is incomplete, or not a muster certificate of erasure")
	errNoCA      = errors.New("the CA's file contains no PEM certificate; musterd ca prints one")
)

// CheckResult fails unless r is a complete, verified erasure of the disk that req names.
func CheckResult(req api.ErasureRequest, r api.ErasureResult) error {
	switch {
	case r.ID != req.ID:
		return fmt.Errorf("the result belongs to erasure %q", r.ID)
	case !req.Disk.Matches(r.Disk) || r.Disk.Size != req.Disk.Size:
		return fmt.Errorf("the result is for another disk: %s, %d bytes", r.Disk.Describe(), r.Disk.Size)
	case r.Failure == nil && req.Method != "" && r.Method != req.Method:
		return fmt.Errorf("the method was %s, not %s", r.Method, req.Method)
	}
	return checkErased(r)
}

// checkErased returns an error unless r is a complete, verified erasure whose category (clear or
// purge) is possible for its method and its disk.
func checkErased(r api.ErasureResult) error {
	switch {
	case r.Failure != nil:
		return fmt.Errorf("the erasure failed: %s", r.Failure.Message)
	case !r.Verification.Passed || r.Verification.BytesRead <= 0:
		return errors.New("the erasure was not verified")
	case r.Disk.Identity() == "":
		return errors.New("the disk has no serial number or WWN")
	case r.Bytes <= 0 || r.Bytes < r.Disk.Size:
		return fmt.Errorf("only %d of %d bytes were erased", r.Bytes, r.Disk.Size)
	case !slices.Contains(api.ErasureMethods, r.Method):
		return fmt.Errorf("the method %q is unknown", r.Method)
	case r.Category != api.ErasureClear && r.Category != api.ErasurePurge,
		r.Category == api.ErasurePurge && r.Method == api.ErasureOverwrite:
		return fmt.Errorf("the method %s cannot have the category %q", r.Method, r.Category)
	case r.Category == api.ErasurePurge && IsVolume(r.Disk):
		return errors.New("a RAID volume or a virtual disk cannot be purged")
	}
	return nil
}

// Sign returns c as a JSON document, signed with the key of the fleet's CA. It refuses an
// erasure that failed or was not verified. The signature is deterministic (RFC 6979), so a stored
// Certificate can be signed on each download, by the CA that is current then.
func Sign(c Certificate, ca *x509.Certificate, key *ecdsa.PrivateKey) ([]byte, error) {
	err := checkSignable(c, ca, key)
	if err != nil {
		return nil, fmt.Errorf("cannot certify erasure %s: %w", c.Result.ID, err)
	}
	d := document{Format: format, CA: fingerprint(ca.Raw)}
	if d.Certificate, err = json.Marshal(c); err != nil {
		return nil, err
	}
	if d.Signature, err = key.Sign(nil, d.digest(), crypto.SHA256); err != nil {
		return nil, err
	}
	text, err := json.MarshalIndent(d, "", "  ")
	return append(text, '\n'), err
}

// checkSignable returns an error if c is incomplete, or if key is not the key of ca.
func checkSignable(c Certificate, ca *x509.Certificate, key *ecdsa.PrivateKey) error {
	if err := checkErased(c.Result); err != nil {
		return err
	}
	if c.ApprovedBy == "" || c.Machine.ID == "" {
		return errors.New("the approver or the machine is missing")
	}
	if key == nil || !key.PublicKey.Equal(ca.PublicKey) {
		return errors.New("the CA's key is not available")
	}
	return nil
}

// Verify takes a document from Sign and the PEM certificates of the trusted CAs. It returns the
// certificate of erasure in the document if one of those CAs signed it. An expired CA is accepted,
// because a certificate of erasure must stay verifiable for longer than a CA is valid.
// Only white space and the escaping of <, > and & may differ from what Sign returned.
func Verify(signed, cas []byte) (Certificate, error) {
	var escaped, compact bytes.Buffer
	var d document
	json.HTMLEscape(&escaped, signed) // programs such as jq write "\u0026" as "&"
	if json.Compact(&compact, escaped.Bytes()) != nil {
		return Certificate{}, errMalformed
	}
	if json.Unmarshal(compact.Bytes(), &d) != nil {
		return Certificate{}, errMalformed
	}
	if d.Format != format {
		return Certificate{}, errMalformed
	}

	// Require the document to encode to the same bytes again. Otherwise an added or repeated JSON key could
	// show a reader text that is not signed.
	canonical, err := json.Marshal(d)
	if err != nil {
		return Certificate{}, ErrSignature
	}
	if !bytes.Equal(canonical, compact.Bytes()) {
		return Certificate{}, ErrSignature
	}

	if !x509.NewCertPool().AppendCertsFromPEM(cas) {
		return Certificate{}, errNoCA
	}
	public := findKey(cas, d.CA)
	if public == nil {
		return Certificate{}, fmt.Errorf("%w, with the fingerprint %.64q; "+
			"use the CA certificate of that time, or download the certificate of erasure again", ErrUnknownCA, d.CA)
	}
	if !ecdsa.VerifyASN1(public, d.digest(), d.Signature) {
		return Certificate{}, ErrSignature
	}
	var c Certificate
	if json.Unmarshal(d.Certificate, &c) != nil {
		return Certificate{}, errMalformed
	}
	return c, nil
}

// Join returns several documents from Sign as one, which is a JSON array.
func Join(signed [][]byte) []byte {
	var all []json.RawMessage
	for _, d := range signed {
		all = append(all, d)
	}
	text, _ := json.MarshalIndent(all, "", "  ") // cannot fail, because Sign returns valid JSON
	return append(text, '\n')
}

// VerifyAll is like Verify, and also accepts a document from Join. It fails unless every certificate
// is valid.
func VerifyAll(signed, cas []byte) (all []Certificate, _ error) {
	var documents []json.RawMessage
	if json.Unmarshal(signed, &documents) != nil || len(documents) == 0 {
		documents = []json.RawMessage{signed}
	}
	for i, d := range documents {
		c, err := Verify(d, cas)
		if err != nil {
			if len(documents) > 1 {
				err = fmt.Errorf("certificate %d of %d: %w", i+1, len(documents), err)
			}
			return nil, err
		}
		all = append(all, c)
	}
	return all, nil
}

func (d document) digest() []byte {
	sum := sha256.Sum256(append([]byte(format+"\n"+d.CA+"\n"), d.Certificate...))
	return sum[:]
}

// findKey returns the ECDSA key of the certificate with the given fingerprint among the PEM certificates
// in cas, or nil if there is none.
func findKey(cas []byte, want string) *ecdsa.PublicKey {
	for block, rest := pem.Decode(cas); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil && fingerprint(c.Raw) == want {
			public, _ := c.PublicKey.(*ecdsa.PublicKey)
			return public
		}
	}
	return nil
}

func fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}
