package keys

import (
	"context"
	"crypto/x509"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
)

// OpenAuthority loads the CA from the database, after creating it if the database has none. names
// are the host names and addresses for the server certificate. It fails if the state directory has a copy
// of another database's CA.
func (s *Service) OpenAuthority(ctx context.Context, names []string) error {
	dir := s.cfg.TLSDir
	local, err := pki.ReadDirectory(dir)
	if err != nil {
		return err
	}
	stored, err := s.loadCAs(ctx)
	if err != nil {
		return err
	}
	if len(stored) == 0 {
		if len(local) > 0 {
			return ErrUnusedDatabase(dir)
		}
		if err := s.addFirstCA(ctx); err != nil {
			return err
		}
		// Load the CA again, because another replica may have won the race to store one.
		if stored, err = s.loadCAs(ctx); err != nil {
			return err
		}
	}
	if len(local) > 0 {
		if _, ok := pki.Find(stored, local[0]); !ok {
			return fmt.Errorf("%s holds the CA sha256:%s, but this database's CA is sha256:%s; check --dir and --store. "+
				"To use this directory with this database, move %s away", dir, local[0].Fingerprint(), stored[len(stored)-1].Fingerprint(), dir)
		}
	}
	s.Authority, err = pki.OpenAuthority(dir, names, stored, s.Now, s.Clock.Latest)
	return err
}

// addFirstCA creates and stores the CA for a database that has none yet.
func (s *Service) addFirstCA(ctx context.Context) error {
	a, err := NewStoredCA(1, s.Clock.Latest())
	if err != nil {
		return err
	}
	return s.AddFirstAuthority(ctx, s.Now(), a)
}

// ErrUnusedDatabase returns the error for a database that is empty although dir, the TLS directory of
// musterd, holds the CA of an existing installation.
func ErrUnusedDatabase(dir string) error {
	return fmt.Errorf("%s holds the CA of an installation, but the database is empty; check --store, or restore the database. "+
		"To start a new installation, use an empty --dir", dir)
}

// loadCAs returns every version of the CA, oldest first.
func (s *Service) loadCAs(ctx context.Context) ([]pki.CA, error) {
	stored, err := s.authorities(ctx)
	if err != nil {
		return nil, err
	}
	return parseCAs(stored)
}

func parseCAs(stored []store.Authority) (_ []pki.CA, err error) {
	all := make([]pki.CA, len(stored))
	for i, a := range stored {
		if all[i], err = pki.ParseCA(a.Certificate, a.Key); err != nil {
			return nil, fmt.Errorf("CA %d in the database is damaged: %w; restore the database from a backup", a.Version, err)
		}
		all[i].Version, all[i].Retired = a.Version, a.RetiredAt != nil
	}
	return all, nil
}

// NewStoredCA creates a version of the CA, in the form in which it is stored. Its lifetime counts from
// latestNow, an upper bound of the current time, so that a slow clock does not shorten it.
func NewStoredCA(version int64, latestNow time.Time) (store.Authority, error) {
	ca, err := pki.NewCA(version, latestNow)
	if err != nil {
		return store.Authority{}, err
	}
	key, err := x509.MarshalPKCS8PrivateKey(ca.Key)
	return store.Authority{Version: ca.Version, Certificate: ca.PEM(), Key: key}, err
}

// authorities returns every version of the CA, oldest first.
func (s *Service) authorities(ctx context.Context) ([]store.Authority, error) {
	return db.Load(ctx, s.Read, "reading the CA", func(r *db.ReadTx) ([]store.Authority, error) {
		return s.ReadAuthorities(r)
	})
}

// AddFirstAuthority stores the CA, unless the database has one. Of several replicas that start
// together, the first wins. It writes no audit entry.
func (s *Service) AddFirstAuthority(ctx context.Context, now time.Time, a store.Authority) error {
	return s.Write(ctx, "storing the CA", now, api.SystemCaller, func(t *store.Tx) error {
		all, err := s.ReadAuthorities(t)
		if err != nil {
			return err
		}
		if len(all) > 0 {
			return nil
		}
		return t.AddAuthority(a)
	})
}
