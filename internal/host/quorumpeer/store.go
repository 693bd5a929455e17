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

// The files of a member.
const (
	// StateFile holds the member's private key and its share.
	StateFile = "quorum"
	// CertificateFile is a copy of the newest certificate, for use with the recovery key. It holds
	// no secret, and stays when the member leaves. That of a former quorum is kept under its name.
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

// A record is the content of StateFile, where a line with its hash precedes it. There is no second
// copy, because an older one would bring back a deleted share.
type record struct {
	Node       string `json:"node"`
	Seed       []byte `json:"seed"` // of the member's Ed25519 key
	Quorum     string `json:"quorum,omitempty"`
	SigningKey []byte `json:"signing_key,omitempty"`
	State      []byte `json:"state,omitempty"` // of the quorum.Member
	// Listening is the address of the last listener, for Recover.
	Listening string `json:"listening,omitempty"`
	// Peers has the addresses that the control plane sent, and Seen others that peers came from.
	Peers map[quorum.MemberID][]string `json:"peers,omitempty"`
	Seen  map[quorum.MemberID]string   `json:"seen,omitempty"`
}

var errDamaged = errors.New("its checksum is wrong")

func checksum(data []byte) []byte { return fmt.Appendf(nil, "%x", sha256.Sum256(data)) }

func (r record) encode() []byte {
	if r.Seed == nil {
		return nil
	}
	data := mustMarshal(r)
	return append(append(checksum(data), '\n'), data...)
}

// readState returns the saved record, its identity and its member, which is nil before the first
// instruction.
func readState(s Store) (r record, self *identity, m *quorum.Member, err error) {
	data, err := s.Read(StateFile)
	if err != nil {
		return record{}, nil, nil, err
	}
	sum, data, _ := bytes.Cut(data, []byte("\n"))
	if !bytes.Equal(sum, checksum(data)) {
		return record{}, nil, nil, errDamaged
	}
	if json.Unmarshal(data, &r) != nil { // its error could quote a secret
		return record{}, nil, nil, errors.New("another version of muster-host wrote it")
	}
	if self, err = newIdentity(r.Node, r.Seed); err == nil && r.Quorum != "" {
		m, err = newMember(r, self)
	}
	return r, self, m, err
}

// load reads the saved state if that has not succeeded yet. Only a file that is known to be damaged
// is ever replaced: any other error may pass.
func (p *Peer) load() (ok bool) {
	if p.loaded {
		return true
	}
	switch r, self, m, err := readState(p.cfg.Store); {
	case err == nil:
		p.record, p.self, p.member = r, self, m
		_ = p.saveCertificate() // in case the last save was cut short; a full disk must not stop the unlock
	case errors.Is(err, errDamaged):
		p.cfg.Log("the saved state of the trust quorum is damaged; this node will join as a new member")
	case !errors.Is(err, fs.ErrNotExist):
		p.problems.store = fmt.Errorf("cannot read the trust quorum's saved state: %w", err)
		return false
	}
	p.loaded, p.problems.store = true, nil
	return true
}

func (p *Peer) noteMoved() {
	p.moved = true
	notify(p.tickNow) // starts the retries
}

// save writes the record if it has changed, and reports whether the member may be used.
func (p *Peer) save() (ok bool) {
	if !p.unsaved && !p.moved {
		return true
	}
	if p.member != nil {
		// A revoked member is still told of its revocation.
		gone := func(id quorum.MemberID) bool {
			return !p.knows(id) && !(p.isMember() && p.member.Certificate().Has(id))
		}
		maps.DeleteFunc(p.record.Peers, func(id quorum.MemberID, _ []string) bool { return gone(id) })
		maps.DeleteFunc(p.record.Seen, func(id quorum.MemberID, _ string) bool { return gone(id) })
	}
	err := p.cfg.Store.Write(StateFile, p.record.encode())
	if err == nil {
		err = p.saveCertificate()
	}
	if err != nil && !p.unsaved {
		return true
	} else if err != nil {
		// The path of the temporary file differs in each attempt.
		if pathErr := (*fs.PathError)(nil); errors.As(err, &pathErr) {
			err = pathErr.Err
		}
		if p.problems.store == nil {
			notify(p.tickNow) // starts the retries
		}
		p.problems.store = fmt.Errorf("cannot write to the agent's state directory, so this member answers no peer: %w", err)
		return false
	}
	p.unsaved, p.moved, p.problems.store = false, false, nil
	return true
}

// saveCertificate updates CertificateFile. It never discards another quorum's certificate, which may
// be the last one with which the recovery key can open that quorum's disks.
func (p *Peer) saveCertificate() error {
	if !p.isMember() || p.member.Certificate() == p.published {
		return nil
	}
	c := p.member.Certificate()
	old, _ := p.cfg.Store.Read(CertificateFile) // an unreadable one is of no use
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
