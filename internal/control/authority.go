package control

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/atomicfile"
)

// The CA is stored in the database, with its key encrypted under the master key. The state
// directory has a copy of its certificate, which ties the directory to the database.

func (c Config) tlsDir() string { return filepath.Join(c.Dir, "tls") }

// openAuthority loads the CA from the database, after creating or importing it if the
// database has none.
func (c *Control) openAuthority(ctx context.Context, names []string) error {
	dir := c.cfg.tlsDir()
	local, err := pki.ReadDirectory(dir)
	if err != nil {
		return err
	}
	// Read this first: a replica that starts at the same time stores the CA before the operator.
	firstStart, err := c.store.FirstStart(ctx, FirstOperator)
	if err != nil {
		return err
	}
	stored, err := loadCAs(ctx, c.store)
	if err == nil && len(stored) == 0 {
		if err = c.addFirstCA(ctx, local, firstStart); err == nil {
			stored, err = loadCAs(ctx, c.store)
		}
	}
	if err != nil {
		return err
	}
	if len(local) > 0 {
		same, ok := pki.Find(stored, local[0])
		if !ok {
			return fmt.Errorf("%s holds the CA sha256:%s, but this database's CA is sha256:%s; check --dir and --store. "+
				"To use this directory with this database, move %s away", dir, local[0].Fingerprint(), stored[len(stored)-1].Fingerprint(), dir)
		}
		if local[0].Key != nil && same.Key != nil {
			if err := errors.Join(os.Remove(filepath.Join(dir, pki.KeyFile)), atomicfile.SyncDir(dir)); err != nil {
				return fmt.Errorf("cannot remove the CA's key, which the database now holds: %w", err)
			}
			c.log.Info("the database holds the CA; removed its key file", "file", filepath.Join(dir, pki.KeyFile))
		}
	}
	c.authority, err = pki.OpenAuthority(dir, names, stored, c.now, c.latestTime)
	return err
}

// addFirstCA creates the CA of an unused database, or imports that of an older version from
// the state directory.
func (c *Control) addFirstCA(ctx context.Context, local []pki.CA, firstStart *time.Time) (err error) {
	var ca pki.CA
	switch dir := c.cfg.tlsDir(); {
	case firstStart == nil && len(local) > 0:
		return errUnusedDatabase(dir)
	case firstStart == nil:
		if ca, err = pki.NewCA(1, c.latestTime()); err != nil {
			return err
		}
	case len(local) == 0 || local[0].Key == nil:
		return fmt.Errorf("the database is in use but has no CA, and %s has no ca.pem and ca.key to import; restore both from your backup, "+
			"or first start the replica that has them. If they are lost, run musterd adopt-ca, and then enroll every machine again", dir)
	case !createdForFirstStart(local[0], *firstStart):
		return fmt.Errorf("the CA in %s was created at %s, but the database was first used at %s, so it is probably not the CA that the machines trust; "+
			"restore the right ca.pem and ca.key, or first start the replica that has them. If the machines do trust sha256:%s, run musterd adopt-ca",
			dir, local[0].CreatedAt().Format(time.RFC3339), firstStart.Format(time.RFC3339), local[0].Fingerprint())
	default:
		ca = local[0]
	}
	a, err := storedForm(ca)
	if err == nil {
		_, err = c.store.AddFirstAuthority(ctx, c.now(), api.SystemCaller, a)
	}
	return err
}

func errUnusedDatabase(dir string) error {
	return fmt.Errorf("%s holds the CA of an installation, but the database is empty; check --store, or restore the database. "+
		"To start a new installation, use an empty --dir", dir)
}

// createdForFirstStart reports whether ca was created shortly before a database's first
// operator, as older versions did at their first start. They recorded nothing else about it.
func createdForFirstStart(ca pki.CA, firstStart time.Time) bool {
	if firstStart.Before(pki.EarliestTime) {
		firstStart = pki.EarliestTime
	}
	age := firstStart.Sub(ca.CreatedAt())
	return age >= 0 && age < time.Hour
}

// loadCAs returns every generation of the CA, oldest first.
func loadCAs(ctx context.Context, s *fleet.Fleet) ([]pki.CA, error) {
	stored, err := s.Authorities(ctx)
	if err != nil {
		return nil, err
	}
	return parseCAs(stored)
}

func parseCAs(stored []store.Authority) (_ []pki.CA, err error) {
	all := make([]pki.CA, len(stored))
	for i, a := range stored {
		if all[i], err = pki.ParseCA(a.Certificate, a.Key); err != nil {
			return nil, fmt.Errorf("CA %d in the database is damaged: %w; restore the database from a backup", a.Generation, err)
		}
		all[i].Generation, all[i].Retired = a.Generation, a.RetiredAt != nil
	}
	return all, nil
}

func storedForm(ca pki.CA) (store.Authority, error) {
	key, err := x509.MarshalPKCS8PrivateKey(ca.Key)
	return store.Authority{Generation: ca.Generation, Certificate: ca.PEM(), Key: key}, err
}

func newStoredCA(generation int64, latest time.Time) (store.Authority, error) {
	ca, err := pki.NewCA(generation, latest)
	if err != nil {
		return store.Authority{}, err
	}
	return storedForm(ca)
}

// AdoptCA stores the state directory's CA in a database that has none, without checking that
// they belong together. If the directory has none either, it creates one. It returns the CA's
// fingerprint.
func AdoptCA(ctx context.Context, cfg Config) (fingerprint string, err error) {
	local, err := pki.ReadDirectory(cfg.tlsDir())
	if err != nil {
		return "", err
	}
	var ca pki.CA
	if len(local) > 0 {
		ca = local[0]
	} else if ca, err = pki.NewCA(1, time.Now()); err != nil {
		return "", err
	}
	if ca.Key == nil {
		return "", fmt.Errorf("%s has no ca.key; restore it, or move the directory away to create a new CA", cfg.tlsDir())
	}
	a, err := storedForm(ca)
	if err != nil {
		return "", err
	}
	return ca.Fingerprint(), withDatabase(ctx, cfg, func(s *fleet.Fleet) error {
		added, err := s.AddFirstAuthority(ctx, time.Now(), Local, a)
		if err == nil && !added {
			err = errors.New("the database already has a CA; nothing was changed")
		}
		return err
	})
}
