package host

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"muster.internal/api"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// These are the intervals between refreshes of a certificate that a module's CA has signed. The servers
	// are that module's placements, and the clients are the placements that connect to them. Servers
	// refresh more often, because they enforce the list of revoked certificates that comes with a refresh.
	serverCertificateInterval = 30 * time.Second
	clientCertificateInterval = time.Hour
	// caCheckInterval is how often the credential file is checked for a rotated CA. It is short, so
	// that certificates from a new CA are in use before the old CA can be retired.
	caCheckInterval          = 2 * time.Second
	moduleCertificateTimeout = 20 * time.Second
	// moduleCertificateAge is the age at which a certificate and its key are replaced.
	moduleCertificateAge = 30 * 24 * time.Hour
)

// certificateCommand implements "muster-host certificate". It keeps a placement's TLS certificate up to
// date in a directory, until it is stopped.
func certificateCommand(ctx context.Context, e *env) error {
	state, group := stateDir, "root"
	var request api.ModuleCertificateRequest
	args, err := e.flagsAndArgs("certificate", "DIR", 1, func(f *flag.FlagSet) {
		f.StringVar(&state, "state", stateDir, "the agent's state directory")
		f.StringVar(&request.Module, "module", "", "the module whose CA signs the certificate")
		f.StringVar(&request.Placement, "placement", "", "ID of the placement that uses it")
		f.StringVar(&group, "group", group, "the group that can read the files")
	})
	if err != nil {
		return err
	}
	if request.Module == "" || request.Placement == "" {
		fmt.Fprintln(e.err, "muster-host certificate: --module and --placement are required")
		return exitStatus(exitUsage)
	}
	dir := certificateDir(args[0])
	if err := dir.create(group); err != nil {
		return fmt.Errorf("cannot prepare the directory for certificates: %w", err)
	}
	readCA := func() string {
		c, _ := credential.Load(credentialFile(state)) // if this fails, refreshFrom fails too and reports it
		return c.CA
	}
	defer beginQuiet()()
	for failures := 0; ; {
		ca := readCA()
		wait, err := dir.refreshFrom(ctx, state, request)
		if err == nil {
			failures = 0
		} else if ctx.Err() == nil {
			e.logLimited(fmt.Sprintf("cannot refresh the certificate of module %s; will retry: %v", request.Module, err))
			wait = backoff.Delay(caCheckInterval, serverCertificateInterval, failures)
			failures++
		}
		// Wait for the next refresh, but no longer than until the CA changes.
		for ; wait > 0 && readCA() == ca; wait -= caCheckInterval {
			if ctxtime.Sleep(ctx, caCheckInterval) != nil {
				break
			}
		}
		if ctx.Err() != nil {
			return nil
		}
	}
}

// A certificateDir holds the files of one module certificate. Only root can change it.
type certificateDir string

func (d certificateDir) file(name string) string { return filepath.Join(string(d), name) }

// create creates the directory and gives it to the named group. The setgid bit makes new files inherit that
// group, so that the group can read them from the moment they appear.
func (d certificateDir) create(group string) error {
	g, err := user.LookupGroup(group)
	if err != nil {
		return err
	}
	gid, err := strconv.Atoi(g.Gid)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(string(d), 0o755); err != nil {
		return err
	}
	return errors.Join(os.Chown(string(d), os.Getuid(), gid), os.Chmod(string(d), 0o750|fs.ModeSetgid))
}

// refreshFrom requests a certificate from the control plane, using the node's credential in the given
// state directory, and saves the result. It returns how long to wait before the next refresh.
func (d certificateDir) refreshFrom(ctx context.Context, state string, r api.ModuleCertificateRequest) (time.Duration, error) {
	remote, _, err := openNodeClient(state)
	if err != nil {
		return 0, err
	}
	defer remote.Close()
	ctx, cancel := context.WithTimeout(ctx, moduleCertificateTimeout)
	defer cancel()
	id, err := credential.NewIdentity()
	if err != nil {
		return 0, err
	}
	if r.CSR, err = id.Request(); err != nil {
		return 0, err
	}
	// The current revocation list goes with the request, unless it is so large that the request would fail.
	if crl, _ := os.ReadFile(d.file("crl.pem")); len(crl) < api.DefaultBodyLimit/2 {
		r.CRL = string(crl)
	}
	issued, err := remote.LinkModuleCertificate(ctx, r)
	if err != nil {
		return 0, err
	}
	if issued.CRL == "" { // only a server gets a revocation list
		return clientCertificateInterval, d.save(id, issued)
	}
	return serverCertificateInterval, d.save(id, issued)
}

// save writes the issued CA, revocation list and certificate, where they differ from the existing files. id
// holds the certificate's key. The key and the certificate share identity.pem, so that a power loss cannot
// separate them. That file is written last, so that the other files exist once it does.
func (d certificateDir) save(id credential.Identity, issued api.ModuleCertificate) error {
	id, err := id.WithPEM(issued.Chain)
	if err != nil {
		return err
	}
	key, err := x509.MarshalPKCS8PrivateKey(id.Key)
	if err != nil {
		return err
	}
	for name, text := range map[string]string{"ca.pem": issued.CA, "crl.pem": issued.CRL} {
		if old, _ := os.ReadFile(d.file(name)); text != "" && text != string(old) {
			if err := atomicfile.Replace(d.file(name), []byte(text), 0o640); err != nil {
				return err
			}
		}
	}
	file := d.file("identity.pem")
	if old, err := tls.LoadX509KeyPair(file, file); err == nil && canKeepCertificate(old.Leaf, id.Certificate) {
		return nil
	}
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
	return atomicfile.Replace(file, append(keyPEM, issued.Chain...), 0o640)
}

// canKeepCertificate reports whether an existing certificate can stay in use instead of one that was just
// issued. It can if both have the same holder and issuer, and the existing one is older by less than
// moduleCertificateAge.
func canKeepCertificate(old, fresh *x509.Certificate) bool {
	// The serial number can differ if this machine has taken over the disks of another.
	sameHolder := old.SerialNumber.Cmp(fresh.SerialNumber) == 0 &&
		slices.Equal(old.RawSubject, fresh.RawSubject) &&
		slices.EqualFunc(old.IPAddresses, fresh.IPAddresses, net.IP.Equal)
	sameIssuer := slices.Equal(old.AuthorityKeyId, fresh.AuthorityKeyId)
	return sameHolder && sameIssuer && fresh.NotAfter.Sub(old.NotAfter) < moduleCertificateAge
}
