package host

import (
	"context"
	"encoding/hex"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/term"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/ctxtime"
)

// enrollCommand implements "muster-host enroll". It enrolls this machine with an
// enrollment token.
func enrollCommand(ctx context.Context, e *env) error {
	var tokenSource, uuid string
	dir, again := stateDir, false
	err := e.parseFlags("enroll", func(f *flag.FlagSet) {
		f.Usage = func() { printEnrollHelp(f) }
		f.BoolVar(&again, "again", false, "re-enroll an enrolled machine: replace its credential, and remove nothing")
		f.StringVar(&tokenSource, "token", "", "where to read the enrollment token: - for standard input, or @FILE (default: prompt)")
		f.StringVar(&dir, "state", stateDir, "directory to store the credential in")
		f.StringVar(&uuid, "uuid", "", "the machine's UUID, if its firmware has no unique one")
	})
	if err != nil {
		return err
	}
	text, err := e.obtainToken(tokenSource)
	if err != nil {
		return err
	}
	token, err := enrolltoken.Decode(text)
	if err != nil {
		return exitError{exitTokenDamaged, err}
	}
	if !again {
		if err := checkNotEnrolled(dir, token); err != nil {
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
	ca, err := e.fetchCA(ctx, token.Addresses(), hex.EncodeToString(token.Fingerprint), "")
	if err != nil {
		return enrollmentError(err)
	}
	return e.redeemToken(ctx, token, ca, dir)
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
		fmt.Fprintln(e.err, "muster-host enroll: --token takes - (standard input) or @FILE, never the token itself, "+
			"because every user on this machine can read arguments; if you passed a token, revoke it")
		return "", exitStatus(exitUsage)
	}
	in, ok := e.in.(*os.File)
	if !ok || !term.IsTerminal(int(in.Fd())) {
		fmt.Fprintln(e.err, "muster-host enroll: cannot prompt for the token without a terminal; "+
			"use --token - for standard input, or --token @FILE")
		return "", exitStatus(exitUsage)
	}
	fmt.Fprint(e.err, "Enrollment token (not shown): ")
	b, err := term.ReadPassword(int(in.Fd()))
	fmt.Fprintln(e.err)
	return string(b), err
}

// readToken reads a token, limited to the maximum token size.
func readToken(r io.Reader) (string, error) {
	const maxTokenSize = 4 << 10
	b, err := textfile.From(io.ReadAll(io.LimitReader(r, maxTokenSize)))
	return string(b), err
}

// redeemToken exchanges an enrollment token for an agent key, and stores the resulting credential in the
// state directory dir. ca is the control plane's CA certificate, already verified against the token.
func (e *env) redeemToken(ctx context.Context, t enrolltoken.Token, ca []byte, dir string) error {
	remote, err := newAnonymousClient(t.Addresses(), client.Trust{CA: ca})
	if err != nil {
		return err
	}
	defer remote.Close()
	facts, err := e.machine.Facts()
	if err != nil {
		return err
	}
	facts.Version = api.Build
	if facts.Disks, err = e.machine.Devices(); err != nil {
		return err
	}
	enroller := &enrollClient{
		ctx:        ctx,
		e:          e,
		remote:     remote,
		facts:      facts,
		state:      dir,
		credential: setup.Credential{URL: t.URL, OtherURLs: t.OtherURLs, CA: string(ca), ServerUUID: facts.UUID},
	}

	// The token works only once, so first make sure that nothing local can fail afterward.
	// Ready writes and removes a trial credential file.
	if err := enroller.Ready(); err != nil {
		return fmt.Errorf("the token was not used because the credential could not be stored: %w", err)
	}
	unlock, err := state.LockEnrollment(dir)
	if err != nil {
		return fmt.Errorf("the token was not used: %w", err)
	}
	defer unlock()
	info, err := e.machine.Describe(facts)
	if err != nil {
		return err
	}

	_, reply, err := nodeclient.Enrollment{
		Token: t, CA: ca, API: remote, Sleep: ctxtime.Sleep, Log: enroller.Log,
		Machine: api.EnrollRequest{ServerUUID: facts.UUID, Hostname: facts.Hostname, AdminIP: facts.AdminIP, Sysinfo: info},
	}.Redeem(ctx)
	if err != nil {
		return enrollmentError(err)
	}
	enroller.nodeID = reply.NodeID
	if err := enroller.Store(reply.APIKey); err != nil {
		return fmt.Errorf("cannot store the key, which is delivered only once; "+
			"ask an operator to issue a token for this node (muster auth token issue --as %s): %w", reply.NodeID, err)
	}
	e.logf("enrolled as node %s; the credential is in %s", reply.NodeID, credentialFile(dir))
	for _, w := range reply.Warnings {
		e.logf("warning: %s", api.OneLine(w.String()))
	}
	e.logf("the node receives declarations while muster-host run is running; the package's service starts it")
	return nil
}
