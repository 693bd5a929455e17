package store

import (
	"fmt"
	"time"

	"muster.internal/internal/control/db"
)

var (
	listAuthoritiesQuery = db.Define("authorities/list", `
SELECT sealed_key, version, certificate, created_at, retired_at
FROM authorities
WHERE version > 0
ORDER BY version`)
	addAuthorityQuery = db.Define("authorities/add", `INSERT INTO authorities (version, certificate, sealed_key, created_at) VALUES ($1, $2, $3, $4)`)
)

// An Authority is one version of the installation's CA.
type Authority struct {
	Version     int64  // from 1
	Certificate []byte // PEM
	Key         []byte // PKCS #8; nil if it was encrypted with a lost master key
	CreatedAt   time.Time
	RetiredAt   *time.Time
}

// authorityOwner returns the name to which the vault binds the encrypted key of a version of the CA.
func authorityOwner(version int64) string { return fmt.Sprint("authority/", version) }

// ReadAuthorities returns every version of the CA.
func (s *Store) ReadAuthorities(q db.Querier) ([]Authority, error) {
	return db.Collect(q, listAuthoritiesQuery, nil, func(scan db.Scan) (a Authority, err error) {
		var sealed []byte
		if err := scan(&sealed, db.Fields(&a)); err != nil {
			return a, err
		}
		a.Key, _ = s.Vault.Open(sealed, authorityOwner(a.Version)) // stays nil if the master key is lost
		return a, nil
	})
}

// AddAuthority stores a version of the CA, and encrypts its key.
func (t *Tx) AddAuthority(a Authority) error {
	sealed, err := t.sealKey(a.Key, authorityOwner(a.Version))
	if err != nil {
		return err
	}
	_, err = t.Exec(addAuthorityQuery, a.Version, string(a.Certificate), sealed, t.Now)
	return err
}

// replaceLostAuthority adds a version of the CA if the newest version's key cannot be decrypted, and
// reports whether it did. The older versions stay trusted.
func (t *Tx) replaceLostAuthority(create func(version int64) (Authority, error)) (bool, error) {
	all, err := t.Store.ReadAuthorities(t)
	if err != nil {
		return false, err
	}
	if len(all) == 0 {
		return false, nil
	}
	newest := all[len(all)-1]
	if newest.Key != nil {
		return false, nil
	}
	a, err := create(newest.Version + 1)
	if err != nil {
		return false, err
	}
	return true, t.AddAuthority(a)
}
