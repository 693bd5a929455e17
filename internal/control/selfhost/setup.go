package selfhost

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"regexp"
	"runtime"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/store"
)

// ownProgram is this process's executable, even after a package has replaced the file.
const ownProgram = "/proc/self/exe"

var describeOwnProgram = sync.OnceValues(func() (api.PackageFile, error) {
	f, err := os.Open(ownProgram)
	if err != nil {
		return api.PackageFile{}, err
	}
	defer f.Close()
	sum := sha256.New()
	size, err := io.Copy(sum, f)
	return api.PackageFile{Name: "musterd", Digest: fmt.Sprintf("sha256:%x", sum.Sum(nil)), Size: size}, err
})

var replicaPassword = regexp.MustCompile(`^[A-Za-z0-9]{26,128}$`)

// setReplicaLogin sets the password of the calling node's database login, and returns the login's name.
// verifier is PostgreSQL's hash of the password. If the node has no login yet, one is created with the
// name newLogin. It also records that the node receives the master key, and fails if that is not allowed.
func (s *Service) setReplicaLogin(ctx context.Context, now time.Time, by api.Caller, newLogin, verifier string) (login string, err error) {
	err = s.Write(ctx, "giving a node the master key", now, by, func(t *store.Tx) error {
		h, err := findAllowedHolder(t, by.NodeID)
		if err != nil {
			return err
		}
		if h.Login == "" {
			h.Login = newLogin
		}
		if err := putKeyHolder(t, h); err != nil {
			return err
		}
		if _, err := t.Audit(actionDeliverMasterKey, store.NodeSubject(h.NodeID), db.Detail{"login": h.Login}); err != nil {
			return err
		}
		login = h.Login
		return t.SetLogin(login, verifier)
	})
	return login, err
}

// PrepareDatabase sets up a PostgreSQL database in which each replica has its own login, and returns
// the URL with this machine's login and a new password. server is the connection string of an administrator.
func PrepareDatabase(ctx context.Context, server, database string) (string, error) {
	password := rand.Text()
	verifier, err := provider.PostgreSQLVerifier(password)
	if err != nil {
		return "", err
	}
	host, err := os.Hostname()
	if err != nil {
		return "", err
	}
	machineID, _ := os.ReadFile("/etc/machine-id") // if present, it tells machines with one host name apart
	return db.Prepare(ctx, server, database, host+" "+string(machineID), password, verifier)
}

// LinkReplica gives the calling node a database login, and returns what the node needs to start a replica
// of musterd, including the master keys.
func (op Operations) LinkReplica(ctx context.Context, r api.ReplicaRequest) (none api.ReplicaSetup, err error) {
	if err := op.admitReplicaRequest(ctx); err != nil {
		return none, err
	}
	if !replicaPassword.MatchString(r.Password) {
		return none, api.Invalid("password", "must have 26 to 128 letters and digits")
	}
	hasLogins, err := op.HasLogins(ctx)
	if err != nil {
		return none, err
	}
	if !hasLogins {
		return none, api.Problemf(api.CodeConflict, "the control plane's database cannot give replicas their own logins; "+
			"it must be on PostgreSQL, and set up by musterd prepare-database")
	}
	verifier, err := provider.PostgreSQLVerifier(r.Password)
	if err != nil {
		return none, err
	}
	setup := api.ReplicaSetup{Arch: runtime.GOARCH}
	if setup.Program, err = describeOwnProgram(); err != nil {
		return none, err
	}

	// Read the keys before setReplicaLogin checks the node's permission again. In the other order, a node that
	// is expunged in between could receive the new key of the rotation that follows its expunge.
	needed, err := op.keys.NeededMasterKeys(ctx)
	if err != nil {
		return none, err
	}
	login, err := op.setReplicaLogin(ctx, op.Now(), op.by, db.NewLoginName(), verifier)
	if err != nil {
		return none, err
	}
	if setup.Store, setup.StoreCA, err = op.RemoteURL(login, r.Password, parseAddress(op.by.Source).IsLoopback()); err != nil {
		return none, api.Problemf(api.CodeConflict, "cannot describe the database: %v", err)
	}
	setup.MasterKeys = string(keys.FormatMasterKeys(needed))
	return setup, nil
}

// LinkReplicaProgram returns this process's executable, if the calling node may run a replica.
func (op Operations) LinkReplicaProgram(ctx context.Context) (io.ReadCloser, error) {
	if err := op.admitReplicaRequest(ctx); err != nil {
		return nil, err
	}
	return os.Open(ownProgram)
}

// admitReplicaRequest returns a problem unless the calling node may run a replica of musterd now.
func (op Operations) admitReplicaRequest(ctx context.Context) error {
	if err := op.LimitReports(op.by); err != nil {
		return err
	}
	// A restored database may have lost the expunge of the calling node.
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return err
	}
	return op.Read(ctx, "reading a node's permission for the master key", func(r *db.ReadTx) error {
		_, err := findAllowedHolder(r, op.by.NodeID)
		return err
	})
}
