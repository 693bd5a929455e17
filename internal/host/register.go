package host

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/proxy"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/ctxtime"
)

// registerCommand enrolls this machine with an approval code.
func registerCommand(ctx context.Context, e *env) error {
	var url, fingerprint, caFile, uuid string
	state := stateDir
	err := e.parseFlags("register", func(f *flag.FlagSet) {
		f.StringVar(&url, "url", "", "URL of the control plane, https://HOST:PORT; separate several with commas")
		f.StringVar(&fingerprint, "ca-fingerprint", "", "SHA-256 of the control plane's CA certificate, as musterd ca prints it")
		f.StringVar(&caFile, "ca", "", "file with the control plane's CA certificate, instead of the fingerprint")
		f.StringVar(&state, "state", stateDir, "directory to store the credential in")
		f.StringVar(&uuid, "uuid", "", "the machine's UUID, if its firmware has no unique one")
	})
	if err != nil {
		return err
	}
	if url == "" || (fingerprint == "") == (caFile == "") {
		fmt.Fprintln(e.err, "muster-host register: requires --url and exactly one of --ca-fingerprint and --ca")
		return exitStatus(exitUsage)
	}
	path := credentialFile(state)
	if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("this machine already has a credential (%s); remove it only if an operator disabled the registration", path)
	}
	if uuid != "" {
		if uuid, err = api.ParseUUID(uuid); err != nil {
			return err
		}
		e.machine.Identify(uuid)
	}
	ca, err := e.fetchCA(ctx, url, fingerprint, caFile)
	if err != nil {
		return err
	}
	remote, err := newAnonymousClient(url, client.Trust{CA: ca})
	if err != nil {
		return err
	}
	defer remote.Close()
	f, err := e.machine.Facts()
	if err != nil {
		return err
	}
	f.Version = api.Build
	if f.Disks, err = e.machine.Devices(); err != nil {
		return err
	}
	urls := strings.Split(url, ",")
	enroller := &enrollClient{
		ctx:        ctx,
		e:          e,
		remote:     remote,
		facts:      f,
		start:      time.Now(),
		state:      state,
		credential: setup.Credential{URL: urls[0], OtherURLs: urls[1:], CA: string(ca), ServerUUID: f.UUID},
	}
	if err := agent.Register(enroller); err != nil {
		return err
	}
	e.logf("approved; the credential is in %s", path)
	return nil
}

// newAnonymousClient returns a client for a machine that is not enrolled yet. An error
// means that an argument or the proxy setting is malformed.
func newAnonymousClient(url string, t client.Trust) (*client.Client, error) {
	addresses, urlErr := client.NewAddresses(url, nil, nil)
	_, proxyErr := proxy.Load()
	if err := errors.Join(urlErr, proxyErr); err != nil {
		return nil, exitError{exitUsage, err}
	}
	addresses.Proxy = client.ExceptThisHost(proxy.ForRequest)
	remote, err := client.NewWithAddresses(addresses, "", t)
	if err != nil {
		return nil, exitError{exitUsage, err}
	}
	return remote, nil
}

// saveProxy copies the proxy setting from the environment of the enrollment to the state directory, where
// the agent's service finds it. A failure is only logged, because the caller must go on to store the agent
// key, which is delivered only once.
func (e *env) saveProxy(state string) {
	if saved, err := proxy.SaveEnvironment(state); err != nil {
		e.logf("warning: cannot save the proxy setting: %v; write %s yourself", err, proxy.File(state))
	} else if saved {
		e.logf("saved the proxy setting in %s", proxy.File(state))
	}
}

// fetchCA returns the control plane's CA certificate, from a file or from the server. A
// CA from the server must match the fingerprint. fetchCA then also compares this machine's clock with the
// server's, and fails if they are too far apart for certificates to be renewed in time.
func (e *env) fetchCA(ctx context.Context, url, fingerprint, file string) ([]byte, error) {
	if file != "" {
		ca, err := textfile.From(os.ReadFile(file))
		if err != nil {
			return nil, exitError{exitUsage, fmt.Errorf("--ca: %w", err)}
		}
		if block, _ := pem.Decode(ca); block == nil {
			return nil, exitError{exitUsage, fmt.Errorf("--ca: %s is not a PEM certificate", file)}
		}
		return ca, nil
	}

	want, err := api.ParseFingerprint(fingerprint)
	if err != nil {
		return nil, exitError{exitUsage, fmt.Errorf("--ca-fingerprint: %w; musterd ca prints it", err)}
	}
	remote, err := newAnonymousClient(url, client.Trust{Fingerprint: want, AnyTime: true})
	if err != nil {
		return nil, err
	}
	defer remote.Close()
	version, err := remote.Version(ctx)
	if err != nil {
		return nil, err
	}
	if version.Time != nil {
		now := time.Now()
		switch skew := api.ClockSkew(now, *version.Time); {
		case skew.Abs() > api.MaxEnrollmentSkew:
			return nil, exitError{exitClock, fmt.Errorf("this machine's clock is wrong: it reads %s, but the control plane's reads %s. "+
				"They may differ by at most a day, so set the clock (timedatectl set-ntp true) and try again. "+
				"Only a request for the time was sent",
				now.UTC().Format(time.RFC3339), version.Time.UTC().Format(time.RFC3339))}
		case skew != 0:
			e.logf("warning: this machine's clock is %s the control plane's; synchronize it (timedatectl set-ntp true)",
				api.DescribeClockSkew(skew))
		}
	}

	// During a rotation the control plane has several CAs. Only the one with the fingerprint is trusted.
	for block, rest := pem.Decode([]byte(version.CA)); block != nil; block, rest = pem.Decode(rest) {
		if sum := sha256.Sum256(block.Bytes); hex.EncodeToString(sum[:]) == want {
			return pem.EncodeToMemory(block), nil
		}
	}
	return nil, fmt.Errorf("the control plane at %s has no CA with the fingerprint %s; "+
		"if that CA was retired, get a new token or fingerprint", url, fingerprint)
}

// An enrollClient implements agent.RegisterClient. Token enrollment uses it too.
type enrollClient struct {
	ctx        context.Context
	e          *env
	remote     api.AgentService
	facts      inventory.Facts
	start      time.Time
	state      string // the state directory
	credential setup.Credential
	nodeID     string // the node that the machine has become; only an enrollment by token learns it
}

func (d *enrollClient) Register() (api.RegisterReply, error) {
	info, err := d.e.machine.Describe(d.facts)
	if err != nil {
		return api.RegisterReply{}, err
	}
	return d.remote.Register(d.ctx, api.RegisterRequest{
		ServerUUID: d.facts.UUID,
		Hostname:   d.facts.Hostname,
		AdminIP:    d.facts.AdminIP,
		Sysinfo:    info,
	})
}

func (d *enrollClient) Status(token string, wait time.Duration) (api.RegisterStatus, error) {
	return d.remote.RegisterStatus(d.ctx, token, wait)
}

// Ready checks that a credential can be stored, by writing and removing a file of the
// same size.
func (d *enrollClient) Ready() error {
	probe := filepath.Join(d.state, "credential.try")
	err := credential.Store(probe, d.credential)
	os.Remove(probe)
	return err
}

// Store saves the credential. If another muster-host process is using the state directory, it waits
// without a time limit, because the control plane delivers the key only once.
func (d *enrollClient) Store(key string) error {
	d.credential.APIKey = key
	// The proxy setting is saved first, because a waiting agent connects as soon as the credential appears.
	d.e.saveProxy(d.state)
	return replaceIdentity(d.state, d.leavesFleet(), d.Log, func() error { return credential.Store(credentialFile(d.state), d.credential) })
}

// leavesFleet reports whether the machine was last enrolled in another fleet. A fleet is known by its CA. A
// machine that has missed a rotation of the CA is still in the same fleet if it remains the same node.
func (d *enrollClient) leavesFleet() bool {
	// Either file may be missing or damaged, and then is no evidence.
	previous, _ := credential.Load(credentialFile(d.state))
	identity, _ := credential.LoadIdentity(identityFile(d.state))
	if previous.CA == "" && identity.Certificate == nil {
		return false
	}
	if d.nodeID != "" && d.nodeID == identity.NodeID() {
		return false
	}
	for block, rest := pem.Decode([]byte(d.credential.CA)); block != nil; block, rest = pem.Decode(rest) {
		fingerprint := sha256.Sum256(block.Bytes)
		if sameFleet(previous.CA, fingerprint[:]) || isIssuedBy(identity.Certificate, block.Bytes) {
			return false
		}
	}
	return true
}

// isIssuedBy reports whether a certificate, which may be nil, was signed by the CA with the given DER encoding.
func isIssuedBy(certificate *x509.Certificate, caDER []byte) bool {
	ca, err := x509.ParseCertificate(caDER)
	return certificate != nil && err == nil && certificate.CheckSignatureFrom(ca) == nil
}

func (d *enrollClient) codeFile() string { return filepath.Join(d.state, "approval-code") }

// ShowCode prints the code and, if possible, writes it to a file.
func (d *enrollClient) ShowCode(code string) {
	fmt.Fprintf(d.e.out, "\n    Approval code:  %s\n\nApprove it within an hour:  muster machine approve --code %s\n\n", code, code)
	if err := os.WriteFile(d.codeFile(), []byte(code+"\n"), 0o600); err != nil {
		d.e.logf("cannot write the approval code to a file: %v", err)
	}
}

func (d *enrollClient) HideCode()                   { os.Remove(d.codeFile()) }
func (d *enrollClient) Log(text string)             { d.e.logf("%s", text) }
func (d *enrollClient) Elapsed() time.Duration      { return time.Since(d.start) }
func (d *enrollClient) Pause(t time.Duration) error { return ctxtime.Sleep(d.ctx, t) }
