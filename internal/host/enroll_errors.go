package host

import (
	"crypto/sha256"
	"crypto/subtle"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"io/fs"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/proto/enrolltoken"
)

// Exit statuses of enroll, for automated installers. Each of them leaves the machine
// unchanged.
const (
	exitTokenDamaged = 10 + iota
	exitTokenUnknown
	exitTokenUsed
	exitTokenExpired
	exitTokenRevoked
	exitUntrusted
	exitUnreachable
	exitClock
	exitEnrolled
	exitRefused
)

// enrollStatuses is the table of exit statuses shown in the help.
var enrollStatuses = []struct {
	status int
	when   string
}{
	{0, "the machine is enrolled and its credential is stored"},
	{exitFailed, "something failed on this machine"},
	{exitUsage, "invalid command line"},
	{exitTokenDamaged, "the token is truncated, mistyped or missing; nothing was sent"},
	{exitTokenUnknown, "the control plane does not know the token: it is forged or was deleted"},
	{exitTokenUsed, "the token was already used"},
	{exitTokenExpired, "the token expired"},
	{exitTokenRevoked, "the token was revoked"},
	{exitUntrusted, "the server is not the control plane that the token names; nothing was sent"},
	{exitUnreachable, "the control plane is unreachable or temporarily unavailable"},
	{exitClock, "this machine's clock is wrong by more than a day; the token was not sent"},
	{exitEnrolled, "this machine is already enrolled, in this fleet or another; nothing was sent"},
	{exitRefused, "the control plane rejected this machine; the message gives the reason"},
}

func printEnrollHelp(f *flag.FlagSet) {
	fmt.Fprint(f.Output(), `usage: muster-host enroll [--token - | --token @FILE] [flags]

Enrolls this machine with a token from "muster auth token issue". The token holds the
control plane's URL, the fingerprint of its CA, and a single-use secret. The
fingerprint is verified before anything is sent. Without --token, the command
prompts for the token. The token is never an argument, because every user on a
machine can read arguments.

With --again, a machine re-enrolls as the same node if its registration was
disabled or the token names its node ("muster auth token issue --as NODE"). If its
node is decommissioned, it enrolls as a new node. The hardware of an active node
is rejected unless the token names that node. In another fleet, the resources of
the previous one stay on the machine, but are no longer managed.

flags:
`)
	printFlags(f)
	fmt.Fprint(f.Output(), "\nexit statuses (all but 0 leave the machine unchanged):\n")
	for _, s := range enrollStatuses {
		fmt.Fprintf(f.Output(), "  %2d  %s\n", s.status, s.when)
	}
}

// checkNotEnrolled returns an error if the state directory already has a credential. The error tells the
// operator what to do, depending on whether the credential is for the same fleet as the token t.
func checkNotEnrolled(state string, t enrolltoken.Token) error {
	path := credentialFile(state)
	c, err := credential.Load(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("this machine was enrolled before, but its credential cannot be read (%w); nothing was sent. "+
			"Use --again to replace it", err)
	case !sameFleet(c.CA, t.Fingerprint):
		return fmt.Errorf("this machine already has a credential (%s) for a different control plane, %s; nothing was sent. "+
			"Retire the node there (muster machine retire), or use --again to leave that fleet", path, c.URL)
	}
	node := "NODE"
	if id, err := credential.LoadIdentity(identityFile(state)); err == nil && id.NodeID() != "" {
		node = id.NodeID()
	}
	return fmt.Errorf("this machine already has a credential (%s) for the token's control plane; nothing was sent. "+
		"Use --again if its registration was disabled, if the token names its node (muster auth token issue --as %s), "+
		"or if it was expunged and readmitted (it then becomes a new node). "+
		"To enroll an active node as a new one, retire it first (muster machine retire %s)", path, node, node)
}

// sameFleet reports whether one of the PEM certificates in ca has the given SHA-256 fingerprint, which
// comes from an enrollment token.
func sameFleet(ca string, fingerprint []byte) bool {
	for block, rest := pem.Decode([]byte(ca)); block != nil; block, rest = pem.Decode(rest) {
		if sum := sha256.Sum256(block.Bytes); subtle.ConstantTimeCompare(sum[:], fingerprint) == 1 {
			return true
		}
	}
	return false
}

// enrollmentError attaches the matching exit status to an enrollment failure.
func enrollmentError(err error) error {
	var p *api.Problem
	var unreachable *client.Unreachable
	var cert *tls.CertificateVerificationError
	switch {
	case errors.Is(err, client.ErrUntrusted), errors.As(err, &cert):
		return exitError{exitUntrusted, fmt.Errorf("nothing was sent: %w", err)}
	case errors.As(err, &unreachable):
		return exitError{exitUnreachable, fmt.Errorf("enrollment failed: %w", err)}
	case !errors.As(err, &p):
		return err
	}
	status := exitRefused
	switch {
	case p.Code == api.CodeUnauthenticated:
		status = exitTokenUnknown
	case p.Code == api.CodeTooMany, p.Code == api.CodeUnavailable, p.Code == api.CodeInternal:
		status = exitUnreachable
	case p.Code == api.CodeConflict && p.State == string(api.TokenUsed):
		status = exitTokenUsed
	case p.Code == api.CodeConflict && p.State == string(api.TokenExpired):
		status = exitTokenExpired
	case p.Code == api.CodeConflict && p.State == string(api.TokenRevoked):
		status = exitTokenRevoked
	}
	return exitError{status, fmt.Errorf("enrollment failed: %w", err)}
}
