package quorumpeer

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"sync"

	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/sys/atomicfile"
)

// The files that a node keeps as a member of a trust quorum.
const (
	// StateFile holds the member's private key, and its share of the quorum's secret.
	StateFile = "quorum"
	// CertificateFile is a copy of the quorum's newest certificate, which is needed to unlock disks
	// with the recovery key. It holds no secret, and stays when the node leaves the quorum. If the node
	// joins another quorum, the old certificate is kept in a file named after the old quorum.
	CertificateFile = "quorum-certificate.json"
)

// A Store keeps a member's files.
type Store interface {
	// Read returns fs.ErrNotExist for a missing file.
	Read(name string) ([]byte, error)
	// Write atomically and durably replaces a file. Nil data deletes it.
	Write(name string, data []byte) error
}

// A Dir is a Store in a directory. Locking it holds back writes, so that the directory can be moved.
type Dir struct {
	Path string
	sync.Mutex
}

// Read implements Store.
func (d *Dir) Read(name string) ([]byte, error) { return os.ReadFile(filepath.Join(d.Path, name)) }

// Write implements Store.
func (d *Dir) Write(name string, data []byte) error {
	d.Lock()
	defer d.Unlock()
	path := filepath.Join(d.Path, name)
	if data != nil {
		return atomicfile.Replace(path, data, 0o600)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return atomicfile.SyncDir(d.Path)
}

// A record is the content of StateFile. The file has a line with the record's SHA-256, and then the record as
// JSON. No backup of the file is kept, because an older version could bring back a deleted share of a secret.
type record struct {
	Node       string `json:"node"`
	Seed       []byte `json:"seed"` // of the member's Ed25519 key
	Quorum     string `json:"quorum,omitempty"`
	SigningKey []byte `json:"signing_key,omitempty"`
	State      []byte `json:"state,omitempty"` // of the quorum.Member
	// Listening is the address on which this node last listened for peers. Recover uses it.
	Listening string `json:"listening,omitempty"`
	// Peers has each peer's addresses according to the control plane. Seen has the address from which a
	// peer has connected, if that was not among them.
	Peers map[quorum.MemberID][]string `json:"peers,omitempty"`
	Seen  map[quorum.MemberID]string   `json:"seen,omitempty"`
}

var errDamaged = errors.New("its checksum is wrong")

func checksum(data []byte) []byte { return fmt.Appendf(nil, "%x", sha256.Sum256(data)) }

// encode returns the content of StateFile. For a record without a key it returns nil, which makes
// Store.Write delete the file.
func (r record) encode() []byte {
	if r.Seed == nil {
		return nil
	}
	data := mustMarshal(r)
	return append(append(checksum(data), '\n'), data...)
}

// readState reads StateFile. It returns the record, and the node's identity and quorum member as restored
// from the record. The member is nil if the control plane has not yet assigned the node to a quorum.
func readState(s Store) (r record, self *identity, m *quorum.Member, err error) {
	data, err := s.Read(StateFile)
	if err != nil {
		return record{}, nil, nil, err
	}
	sum, data, _ := bytes.Cut(data, []byte("\n"))
	if !bytes.Equal(sum, checksum(data)) {
		return record{}, nil, nil, errDamaged
	}
	if json.Unmarshal(data, &r) != nil { // the error is not passed on, because it could quote a secret
		return record{}, nil, nil, errors.New("another version of muster-host wrote it")
	}
	if self, err = newIdentity(r.Node, r.Seed); err != nil {
		return r, nil, nil, err
	}
	if r.Quorum != "" {
		m, err = newMember(r, self)
	}
	return r, self, m, err
}

// load reads the saved state if that has not succeeded yet. Only a file that is known to be damaged
// is ever replaced. Any other error may be temporary, so load then reports false and can be retried.
func (p *Peer) load() (ok bool) {
	if p.loaded {
		return true
	}
	r, self, m, err := readState(p.cfg.Store)
	switch {
	case err == nil:
		p.record, p.self, p.member = r, self, m
		// The last save may have been cut short before it wrote the certificate. An error is ignored,
		// because a full disk must not keep the node from unlocking its encrypted disks.
		_ = p.saveCertificate()
	case errors.Is(err, errDamaged):
		p.cfg.Log("the saved state of the trust quorum is damaged; this node will join as a new member")
	case !errors.Is(err, fs.ErrNotExist):
		p.problems.store = fmt.Errorf("cannot read the trust quorum's saved state: %w", err)
		return false
	}
	p.loaded, p.problems.store = true, nil
	return true
}

// markAddressesUnsaved records that an address in p.record has changed, and wakes the periodic
// task, which saves the record.
func (p *Peer) markAddressesUnsaved() {
	p.addressesUnsaved = true
	notify(p.tickNow)
}

func (p *Peer) needsSave() bool { return p.unsaved || p.addressesUnsaved }

// save writes the record if it has changed. It returns false if a change to the member's state could not be
// written, in which case the member must not answer peers.
func (p *Peer) save() (ok bool) {
	if !p.needsSave() {
		return true
	}
	if p.member != nil {
		// Drop the addresses of former peers. A revoked peer's addresses stay while the certificate lists
		// it, because it must still be told of its revocation.
		gone := func(id quorum.MemberID) bool {
			isListed := p.isMember() && p.member.Certificate().Has(id)
			return !p.knows(id) && !isListed
		}
		maps.DeleteFunc(p.record.Peers, func(id quorum.MemberID, _ []string) bool { return gone(id) })
		maps.DeleteFunc(p.record.Seen, func(id quorum.MemberID, _ string) bool { return gone(id) })
	}
	err := p.cfg.Store.Write(StateFile, p.record.encode())
	if err == nil {
		err = p.saveCertificate()
	}
	if err != nil {
		if !p.unsaved {
			return true // only addresses have changed, and the member can work without saving them
		}
		// Leave out the path of the temporary file, which would change the message in each attempt.
		if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
			err = pathErr.Err
		}
		if p.problems.store == nil {
			notify(p.tickNow) // starts the retries
		}
		p.problems.store = fmt.Errorf("cannot write to the agent's state directory, so this member answers no peer: %w", err)
		return false
	}
	p.unsaved, p.addressesUnsaved = false, false
	p.problems.store = nil
	return true
}

// saveCertificate updates CertificateFile. It never discards another quorum's certificate, which may
// be the last one with which the recovery key can open that quorum's disks.
func (p *Peer) saveCertificate() error {
	if !p.isMember() || p.member.Certificate() == p.published {
		return nil
	}
	c := p.member.Certificate()
	old, _ := p.cfg.Store.Read(CertificateFile) // an unreadable certificate is not worth keeping
	var former struct{ Quorum string }
	if json.Unmarshal(old, &former) == nil && former.Quorum != c.Quorum {
		if err := p.cfg.Store.Write("quorum-certificate-"+url.PathEscape(former.Quorum)+".json", old); err != nil {
			return err
		}
	}
	if data := mustMarshal(c); !bytes.Equal(data, old) {
		if err := p.cfg.Store.Write(CertificateFile, data); err != nil {
			return err
		}
	}
	p.published = c
	return nil
}

func mustMarshal(v any) []byte {
	data, err := json.Marshal(v)
	if err != nil {
		panic(err) // plain values always marshal
	}
	return data
}
