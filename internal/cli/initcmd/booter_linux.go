package initcmd

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/dirowner"
)

func (s *setup) fetchLoaders(ctx context.Context) error {
	return cmdutil.ErrorOf(image.FetchLoaders(ctx, image.LoaderOptions{Dir: loadersDir, Cache: downloadsDir, Progress: s.app.Stderr}))
}

// copyLoaders copies the boot loaders from the directory of --loaders to loadersDir. The booter may be
// unable to read the originals, because its systemd unit hides /root and /tmp.
func (s *setup) copyLoaders(context.Context) error {
	if err := dirowner.Check(s.app.Abs(s.opts.loaders)); err != nil { // anyone on the boot network can download the copies
		return err
	}
	if err := errors.Join(os.MkdirAll(loadersDir, 0o755), os.Chmod(loadersDir, 0o755)); err != nil {
		return err
	}
	for _, name := range slices.Concat(boot.Loaders(), boot.SignedLoaders()) {
		content, err := os.ReadFile(filepath.Join(s.app.Abs(s.opts.loaders), name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		if err := atomicfile.Replace(filepath.Join(loadersDir, name), content, 0o644); err != nil {
			return err
		}
	}
	return nil
}

// configureBooter gives the booter its API keys, by redeeming a join token, and writes its environment file.
//
// Working keys may remain from an interrupted run or after "apt purge". They are kept, because the control
// plane has bound the booter's name to them. The environment file is written last, because a later
// "muster init" takes the flags in that file as the sign that the booter is set up.
func (s *setup) configureBooter(ctx context.Context) error {
	token, err := s.booterToken(ctx)
	if err != nil {
		return err
	}
	// Read the boot policy only to test whether the booter already has a working key.
	_, err = s.readPolicyAsBooter(ctx, token.Addresses(), trustOf(token))
	if needsNewKeys(err) {
		err = s.createBooterKeys(ctx, token)
	}
	if err != nil {
		return err
	}
	flags := s.booterArguments(s.opts, s.facts, token.Addresses(), token.Fingerprint)
	if !s.addBooter {
		// Keep the existing flags, which an operator may have edited. Update only the CA, because the
		// control plane may have been reinstalled.
		flags = withCA(envVariable(s.facts.files[s.booter.env], booterFlags), token.Fingerprint)
	}
	s.facts.files[s.booter.env] = withEnvVariable(s.facts.files[s.booter.env], booterFlags, flags)
	return atomicfile.Replace(s.booter.env, []byte(s.facts.files[s.booter.env]), 0o640)
}

// hasLostKeys reports whether an existing booter must join again because its key is missing or revoked.
// It ignores other errors, because the step that starts the booter reports them.
func (s *setup) hasLostKeys(ctx context.Context) bool {
	if s.booter.name == "" || s.addBooter {
		return false
	}
	if token := s.opts.token; token != nil {
		_, err := s.readPolicyAsBooter(ctx, token.Addresses(), trustOf(*token))
		return needsNewKeys(err)
	}
	c, err := s.app.ResolveConnection()
	if err != nil {
		return false
	}
	// If an operator has pointed the booter at another site's control plane, this request fails
	// certificate verification. That does not count as a refused key, so the booter keeps its keys.
	_, err = s.readPolicyAsBooter(ctx, s.booterFlag("--control", c.URL), client.Trust{CA: c.CA})
	return needsNewKeys(err)
}

// trustOf returns TLS settings that trust only the CA whose fingerprint is in the token.
func trustOf(token enrolltoken.Token) client.Trust {
	return client.Trust{Fingerprint: hex.EncodeToString(token.Fingerprint)}
}

// booterToken returns the token from --join. Without --join, it has the local control plane issue a
// token for the boot policy's networks that match the addresses of the booter's network interface.
func (s *setup) booterToken(ctx context.Context) (enrolltoken.Token, error) {
	if s.opts.token != nil {
		return *s.opts.token, nil
	}
	f, err := s.app.Connect(ctx)
	if err != nil {
		return enrolltoken.Token{}, err
	}
	policy, err := f.BootPolicy(ctx)
	if err != nil {
		return enrolltoken.Token{}, err
	}
	issued, err := f.IssueBooterToken(ctx, api.BooterNetworks{Networks: networksAt(policy, s.facts.addresses)})
	if err != nil {
		return enrolltoken.Token{}, err
	}
	return enrolltoken.Decode(issued.Token)
}

// createBooterKeys redeems token for the booter's two API keys, saves them, and checks that the main key works.
func (s *setup) createBooterKeys(ctx context.Context, token enrolltoken.Token) error {
	name, err := nameOfBooter(s.opts.iface, s.facts.files)
	if err != nil {
		return err
	}
	f, err := s.app.Dial(cmdutil.Connection{
		URL: token.Addresses(), Token: token.APIKey(), Fingerprint: hex.EncodeToString(token.Fingerprint),
	})
	if err != nil {
		return err
	}
	keys, err := f.JoinBooter(ctx, api.JoinRequest{Booter: name})
	if isRefused(err) {
		return errors.New("the token has been used, has expired, or is not a booter's; issue another with muster boot booter token")
	} else if err != nil {
		return err
	}
	// Stop a running booter, because it reads its keys only when it starts. A later step starts it again.
	if err := execute(ctx, "systemctl", "stop", s.booter.name); err != nil {
		return err
	}
	// Write the enrollment key first. A later run checks only the main key, so an interruption must not
	// leave the main key without the enrollment key.
	if err := atomicfile.Replace(s.booterFlag("--enroll-key-file", s.booter.enrollKey), []byte(keys.Enroll+"\n"), 0o600); err != nil {
		return err
	}
	if err := atomicfile.Replace(s.booterFlag("--key-file", s.booter.key), []byte(keys.Booter+"\n"), 0o600); err != nil {
		return err
	}
	return cmdutil.ErrorOf(s.readPolicyAsBooter(ctx, token.Addresses(), trustOf(token)))
}

// readPolicyAsBooter reads the boot policy with the booter's key, as the booter does when it starts. The
// argument control lists the control plane's addresses. The returned policy has only the booter's networks.
func (s *setup) readPolicyAsBooter(ctx context.Context, control string, trust client.Trust) (policy api.BootPolicy, err error) {
	key, err := textfile.Value(os.ReadFile(s.booterFlag("--key-file", s.booter.key)))
	if err != nil {
		return policy, err
	}
	addresses, err := client.NewAddresses(control, nil, nil)
	if err != nil {
		return policy, err
	}
	booter, err := client.NewWithAddresses(addresses, key, trust)
	if err != nil {
		return policy, err
	}
	feed, err := booter.Feed(ctx, "", 0, 0)
	return cmdutil.OrZero(feed.Policy), err
}

// booterFlag returns the value of a flag in the booter's environment file, which an operator may have
// edited. It returns fallback if the flag is not set.
func (s *setup) booterFlag(name, fallback string) string {
	_, flags := booterFor(s.opts.iface, s.facts.files)
	return cmp.Or(flagValue(flags, name), fallback)
}

// nameOfBooter returns the name with which the booter of an interface joins: its --name flag, or else the hostname.
// For a further booter on this server, whose unit is muster-booter@INTERFACE, the interface is appended.
func nameOfBooter(iface string, files map[string]string) (string, error) {
	unit, flags := booterFor(iface, files)
	name, err := os.Hostname()
	if strings.Contains(unit.name, "@") {
		name += "-" + iface
	}
	return cmp.Or(flagValue(flags, "--name"), name), err
}

// runBooter enables and starts the booter's unit, and waits until the booter is ready.
func (s *setup) runBooter(ctx context.Context) error {
	if s.opts.token != nil {
		// With --join, start the booter only if it is assigned the network that its interface is on.
		// Otherwise it could give the machines on that link addresses from another network.
		policy, err := s.readPolicyAsBooter(ctx, s.opts.token.Addresses(), trustOf(*s.opts.token))
		if err != nil {
			return err
		}
		name, err := nameOfBooter(s.opts.iface, s.facts.files)
		if err != nil {
			return err
		}
		if err := s.checkJoinedNetwork(s.opts, s.facts, policy, name); err != nil {
			return err
		}
	}
	if err := execute(ctx, "systemctl", "enable", "--now", s.booter.name); err != nil {
		return err
	}
	const timeout = 10 * time.Minute
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err := s.app.WaitUntil(limited, s.awaitBooter)
	timedOut := ctx.Err() == nil && limited.Err() != nil
	if err != nil && timedOut {
		return fmt.Errorf("it is not ready after %v; see journalctl -u %s", timeout, s.booter.name)
	}
	return err
}

// awaitBooter is a cmdutil.Condition that is met once the booter accepts connections. If the control plane
// runs on this server, the booter must also have reported that it can serve the enrollment image.
func (s *setup) awaitBooter(ctx context.Context) (pending string, err error) {
	// Without --address, a booter listens at the interface's first address.
	host := s.booterFlag("--address", s.facts.addresses[0].Addr().String())
	address := net.JoinHostPort(host, s.booterFlag("--bus-port", "5672"))
	conn, dialErr := (&net.Dialer{Timeout: 5 * time.Second}).DialContext(ctx, "tcp", address)
	if dialErr == nil {
		conn.Close()
	}
	switch {
	case !isRunning(ctx, s.booter.name):
		return "", notRunning(ctx, s.booter.name)
	case dialErr != nil:
		return "the booter to listen", nil
	case s.opts.token != nil:
		return "", nil // a joining server has no login with which to ask the control plane
	}

	f, err := s.app.Connect(ctx)
	if err != nil {
		return "", err
	}
	name, err := nameOfBooter(s.opts.iface, s.facts.files)
	if err != nil {
		return "", err
	}
	policy, err := f.BootPolicy(ctx)
	if err != nil {
		return "", err
	}
	booters, err := f.Booters(ctx)
	if err != nil {
		return "the booter to report", err
	}
	i := slices.IndexFunc(booters, func(b api.BooterStatus) bool { return b.Booter == name && b.LastSeen != nil && !b.Stopped })
	if i < 0 {
		return "the booter to report", nil
	}
	switch b := booters[i]; {
	case b.Offline && !s.facts.noCarrier:
		// Wait for an offline booter only if its interface has a carrier. A bridge or a direct cable has
		// none until a machine is powered on.
		pending = "the booter to serve"
	case !slices.Contains(b.Staged, cmdutil.OrZero(policy.EnrollmentImage).Digest):
		pending = "the booter to download the image"
	default:
		return "", nil
	}
	return strings.Join(append([]string{pending}, booters[i].Errors...), ": "), nil
}
