package host

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/term"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/textfile"
)

const (
	enrollAttempts   = 5               // attempts to redeem a token when the response is lost
	enrollRetryDelay = 2 * time.Second // delay between attempts
)

// enrollCommand implements "muster-host enroll". It enrolls this machine with an
// enrollment token.
func enrollCommand(ctx context.Context, e *env) error {
	var from, uuid string
	dir, again := stateDir, false
	err := e.parseFlags("enroll", func(f *flag.FlagSet) {
		f.Usage = func() { printEnrollHelp(f) }
		f.BoolVar(&again, "again", false, "re-enroll an enrolled machine: replace its credential but keep its managed resources")
		f.StringVar(&from, "token", "", "where to read the enrollment token: - for standard input, or @FILE (default: prompt)")
		f.StringVar(&dir, "state", stateDir, "directory to store the credential in")
		f.StringVar(&uuid, "uuid", "", "the machine's UUID, if its firmware has no unique one")
	})
	if err != nil {
		return err
	}
	text, err := e.obtainToken(from)
	if err != nil {
		return err
	}
	t, err := enrolltoken.Decode(text)
	if err != nil {
		return exitError{exitTokenDamaged, err}
	}
	if !again {
		if err := checkNotEnrolled(dir, t); err != nil {
			return exitError{exitEnrolled, err}
		}
	}
	if uuid != "" {
		if uuid, err = api.ParseUUID(uuid); err != nil {
			return err
		}
		e.machine.Identify(uuid)
	}
	// Verify the CA before sending any part of the secret.
	ca, err := e.fetchCA(ctx, t.Addresses(), hex.EncodeToString(t.Fingerprint), "")
	if err != nil {
		return enrollmentError(err)
	}
	return e.redeemToken(ctx, t, ca, dir)
}

// obtainToken reads the token from standard input, a file or the terminal. It is never
// an argument, because arguments are visible in the process list.
func (e *env) obtainToken(from string) (string, error) {
	file, isFile := strings.CutPrefix(from, "@")
	switch {
	case from == "-":
		return readToken(e.in)
	case isFile:
		f, err := os.Open(file)
		if err != nil {
			return "", err
		}
		defer f.Close()
		return readToken(f)
	case from != "":
		fmt.Fprintln(e.err, "muster-host enroll: --token takes - (standard input) or @FILE, never the token itself, because every user on this machine can read arguments; if you passed a token, revoke it")
		return "", exitStatus(exitUsage)
	}
	in, ok := e.in.(*os.File)
	if !ok || !term.IsTerminal(int(in.Fd())) {
		fmt.Fprintln(e.err, "muster-host enroll: cannot prompt for the token without a terminal; use --token - for standard input, or --token @FILE")
		return "", exitStatus(exitUsage)
	}
	fmt.Fprint(e.err, "Enrollment token (not shown): ")
	b, err := term.ReadPassword(int(in.Fd()))
	fmt.Fprintln(e.err)
	return string(b), err
}

// readToken reads a token, limited to the maximum token size.
func readToken(r io.Reader) (string, error) {
	b, err := textfile.From(io.ReadAll(io.LimitReader(r, 4<<10)))
	return string(b), err
}

func (e *env) redeemToken(ctx context.Context, t enrolltoken.Token, ca []byte, dir string) error {
	remote, err := newAnonymousClient(t.Addresses(), client.Trust{CA: ca})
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
	d := &enrollClient{ctx: ctx, e: e, remote: remote, facts: f, state: dir, credential: setup.Credential{URL: t.URL, OtherURLs: t.OtherURLs, CA: string(ca), ServerUUID: f.UUID}}
	if err := d.Ready(); err != nil {
		return fmt.Errorf("the token was not used because the credential could not be stored: %w", err)
	}
	end, err := state.LockEnrollment(dir)
	if err != nil {
		return fmt.Errorf("the token was not used: %w", err)
	}
	defer end()
	info, err := e.machine.Describe(f)
	if err != nil {
		return err
	}
	nonce := make([]byte, 16)
	rand.Read(nonce)
	q := api.EnrollRequest{TokenID: t.ID, Secret: base64.RawURLEncoding.EncodeToString(t.Secret), Nonce: hex.EncodeToString(nonce),
		ServerUUID: f.UUID, Hostname: f.Hostname, AdminIP: f.AdminIP, Sysinfo: info}
	reply, err := d.enrollWithRetry(q)
	if err != nil {
		return enrollmentError(err)
	}
	if err := d.Store(reply.APIKey); err != nil {
		return fmt.Errorf("cannot store the key, which is delivered only once; ask an operator to issue a token for this node (muster auth token issue --as %s): %w", reply.NodeID, err)
	}
	e.logf("enrolled as node %s; the credential is in %s", reply.NodeID, credentialFile(dir))
	for _, w := range reply.Warnings {
		e.logf("warning: %s", api.OneLine(w.String()))
	}
	e.logf("the node receives declarations while muster-host run is running; the package's service starts it")
	return nil
}

// enrollWithRetry retries a redemption that got no response. It reuses the nonce, so
// the control plane recognizes the retry and issues a new key.
func (d *enrollClient) enrollWithRetry(q api.EnrollRequest) (reply api.EnrollReply, err error) {
	for try := 1; ; try++ {
		reply, err = d.remote.Enroll(d.ctx, q)
		var p *api.Problem
		var cert *tls.CertificateVerificationError
		if err == nil || try == enrollAttempts || errors.As(err, &p) && p.Status < 500 || errors.As(err, &cert) {
			return reply, err
		}
		d.e.logf("no response, retrying: %v", err)
		if err := d.Pause(enrollRetryDelay); err != nil {
			return reply, err
		}
	}
}
