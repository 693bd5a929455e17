// Package quorum is the trust quorum protocol: a group of nodes shares a secret so that
// any K of them can derive their disk keys, and fewer cannot.
//
// [Member] is the state machine of a node. [Group] holds the control plane's decisions,
// which involve no secret and no share. The caller supplies storage, transport, time,
// randomness and signatures. Package quorumpeer runs a Member on a node, and package
// membership decides when a Group changes. docs/how-to/encrypt-disks.md has the threat model.
//
// Each membership is an epoch with a new random secret:
//
//  1. The control plane signs a proposal, which names the members. It also names one of them as the
//     coordinator, which must be unlocked, that is, know the current secret if there is one.
//  2. The coordinator creates the secret and splits it with Shamir's scheme. It encrypts all older
//     secrets under the new one, so that disks which are not rekeyed yet still open.
//  3. Each member saves its share, and then reports to the control plane.
//  4. Once K members and half of the rest have reported, the control plane signs a certificate.
//     That commits the epoch. Until then it can be aborted, and its number is not used again.
//  5. A member that sees the certificate deletes its old share, and collects K new ones.
//
// Members pass certificates and revocations to each other, so one that missed any number of epochs
// catches up without the control plane.
package quorum

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Limits on the size of a quorum and its data. They are also enforced when messages are decoded.
const (
	MaxMembers     = 32
	MaxMessageSize = 1 << 20 // bytes; also the limit of a member's saved state

	maxName        = 255
	maxSignature   = 4 << 10
	maxRecovery    = 32 << 10
	maxCarried     = 8192                           // how many secrets of earlier epochs a Config may carry
	olderEntrySize = 8 + secretSize                 // an epoch number and its secret
	maxOlder       = maxCarried*olderEntrySize + 16 // the size of Config.Older in bytes, with the AES-GCM tag
)

// Reasons for rejecting input. None of them occurs between correct members.
var (
	ErrMalformed    = errors.New("malformed data")
	ErrUnauthorized = errors.New("not authorized by the control plane")
	ErrBadShare     = errors.New("share does not match the configuration")
	ErrBadSecret    = errors.New("secret does not match the configuration")
	ErrConflict     = errors.New("conflicting history; check whether the control plane was restored from a backup")
)

// An Epoch numbers a membership and its secret, from 1. Aborted numbers are not reused.
type Epoch uint64

// A MemberID identifies a member by its node and its public key; see NewMemberID. The transport must
// verify the ID of each message's sender.
type MemberID string

// NewMemberID returns the member ID for a node's ID and its public key. The ID includes a hash of
// the key, so a peer can verify it without a CA, and a node that loses the key is a new member.
func NewMemberID(node string, publicKey []byte) MemberID {
	sum := sha256.Sum256(publicKey)
	return MemberID(node + "/" + hex.EncodeToString(sum[:20]))
}

// Node returns the ID of the member's node.
func (id MemberID) Node() string {
	node, _, _ := strings.Cut(string(id), "/")
	return node
}

// A Digest is a SHA-256 hash. Its text form is hexadecimal.
type Digest [sha256.Size]byte

// MarshalText implements encoding.TextMarshaler.
func (d Digest) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, d[:]), nil }

var errBadDigest = fmt.Errorf("%w: a digest has 64 hexadecimal digits", ErrMalformed)

// UnmarshalText implements encoding.TextUnmarshaler.
func (d *Digest) UnmarshalText(text []byte) error {
	b, err := hex.AppendDecode(nil, text)
	if err != nil {
		return errBadDigest
	}
	if len(b) != len(d) {
		return errBadDigest
	}
	*d = Digest(b)
	return nil
}

// A Signer signs a statement with the control plane's key. Each kind of statement begins with
// its own label, so that a signature on one kind is never valid for another kind.
type Signer func(statement []byte) (signature []byte)

// A Verifier reports whether the control plane signed a statement.
type Verifier func(statement, signature []byte) bool

// A Proposal is the part of an epoch's Config that the control plane chooses. The coordinator adds the rest.
type Proposal struct {
	Quorum      string     `json:"quorum"` // unique in the fleet, and never reused
	Epoch       Epoch      `json:"epoch"`
	Previous    Epoch      `json:"previous"` // the committed epoch that this epoch replaces, or 0
	Members     []MemberID `json:"members"`  // sorted
	Threshold   int        `json:"threshold"`
	Coordinator MemberID   `json:"coordinator"`
	Recipient   string     `json:"recipient"` // public half of the recovery key
}

// A SignedProposal authorizes the member that it names as Coordinator to create the epoch's secret, and to
// send each member a share of it.
type SignedProposal struct {
	Proposal
	Signature []byte `json:"signature"`
}

// A Config describes an epoch. It holds only hashes and ciphertext, so it is public.
// It must not be modified.
type Config struct {
	Proposal
	SecretDigest Digest   `json:"secret_digest"`
	ShareDigests []Digest `json:"share_digests"` // in the order of Members
	Older        []byte   `json:"older"`         // all earlier secrets, encrypted under this epoch's secret
	Recovery     []byte   `json:"recovery"`      // the secret, encrypted to Recipient
}

// A Certificate proves that the control plane committed a configuration. Members pass
// it on, and need not trust the peer that it came from.
type Certificate struct {
	Config
	Signature []byte `json:"signature"`
}

// A Revocation proves that the control plane expunged a member. It takes effect without a new
// epoch, and members pass it on.
type Revocation struct {
	Member    MemberID `json:"member"`
	Signature []byte   `json:"signature"`
}

// Revocations lists the revoked members of a committed epoch, each at most once.
type Revocations []Revocation

// Has reports whether id is revoked.
func (rs Revocations) Has(id MemberID) bool {
	return slices.ContainsFunc(rs, func(r Revocation) bool { return r.Member == id })
}

// within returns the revocations of members that c lists. A member that c does not list has no share
// of c's secret, so its revocation is no longer needed.
func (rs Revocations) within(c *Config) Revocations {
	var kept Revocations
	for _, r := range rs {
		if c.Has(r.Member) {
			kept = append(kept, r)
		}
	}
	return kept
}

// mask returns a bit mask in which bit i is set if rs revokes c.Members[i].
func (c *Certificate) mask(rs Revocations) (mask uint32) {
	for _, r := range rs {
		if i := c.index(r.Member); i >= 0 {
			mask |= 1 << i
		}
	}
	return mask
}

// revocationStatement returns the bytes that the control plane signs to revoke a member.
func revocationStatement(quorum string, id MemberID) []byte {
	return appendBytes(appendBytes([]byte("muster quorum revocation v1\x00"), quorum), id)
}

func (r Revocation) verify(quorum string, verify Verifier) error {
	if len(r.Signature) > maxSignature || !verify(revocationStatement(quorum, r.Member), r.Signature) {
		return fmt.Errorf("the revocation of %s is %w", r.Member, ErrUnauthorized)
	}
	return nil
}

func (c *Certificate) verify(quorum string, verify Verifier) error {
	if err := c.validate(); err != nil {
		return err
	}
	if c.Quorum != quorum || len(c.Signature) > maxSignature || !verify(c.commitStatement(), c.Signature) {
		return fmt.Errorf("the certificate of epoch %d is %w", c.Epoch, ErrUnauthorized)
	}
	return nil
}

// Has reports whether id is a member.
func (p *Proposal) Has(id MemberID) bool { return p.index(id) >= 0 }

func (p *Proposal) index(id MemberID) int { return slices.Index(p.Members, id) }

func (p *Proposal) validate() error {
	var problem string
	switch n := len(p.Members); {
	case !isValidName(p.Quorum):
		problem = fmt.Sprintf("the quorum's name must have 1 to %d bytes", maxName)
	case p.Epoch <= p.Previous:
		problem = "the epoch must follow the previous one"
	case n < 1 || n > MaxMembers:
		problem = fmt.Sprintf("a quorum has 1 to %d members, not %d", MaxMembers, n)
	case p.Threshold < 1 || p.Threshold > n:
		problem = fmt.Sprintf("the threshold must be 1 to %d, not %d", n, p.Threshold)
	case !p.Has(p.Coordinator):
		problem = "the coordinator must be a member"
	case p.Recipient == "" || len(p.Recipient) > maxRecovery:
		problem = fmt.Sprintf("the recovery recipient must have 1 to %d bytes", maxRecovery)
	default:
		for i, id := range p.Members {
			isInOrder := i == 0 || id > p.Members[i-1]
			if !isValidName(id) || !isInOrder {
				return fmt.Errorf("%w: member IDs must be sorted and distinct, and have 1 to %d bytes", ErrMalformed, maxName)
			}
		}
		return nil
	}
	return fmt.Errorf("%w: %s", ErrMalformed, problem)
}

// isValidName reports whether a quorum's name or a member's ID has an acceptable length.
func isValidName[T ~string](name T) bool { return name != "" && len(name) <= maxName }

func (c *Config) validate() error {
	secretsFit := len(c.Older) <= maxOlder && len(c.Recovery) > 0 && len(c.Recovery) <= maxRecovery
	if len(c.ShareDigests) != len(c.Members) || !secretsFit {
		return fmt.Errorf("%w: the configuration's digests or encrypted secrets have the wrong size", ErrMalformed)
	}
	return c.Proposal.validate()
}

// Digest returns the SHA-256 of the configuration's binary encoding, which identifies the configuration.
func (c *Config) Digest() Digest { return sha256.Sum256(appendConfig(newBuffer(), c)) }

// statement returns the bytes that the control plane signs to authorize the proposal.
func (p *Proposal) statement() []byte {
	return appendProposal(append(newBuffer(), "muster quorum proposal v1\x00"...), p)
}

// commitStatement returns the bytes that the control plane signs to commit the configuration.
func (c *Config) commitStatement() []byte {
	digest := c.Digest()
	return append([]byte("muster quorum commit v1\x00"), digest[:]...)
}

// epoch returns the certificate's epoch, or 0 if c is nil.
func (c *Certificate) epoch() Epoch {
	if c == nil {
		return 0
	}
	return c.Epoch
}
