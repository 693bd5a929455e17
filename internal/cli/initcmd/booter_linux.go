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
)

func (s *setup) fetchLoaders(ctx context.Context) error {
	return cmdutil.ErrorOf(image.FetchLoaders(ctx, image.LoaderOptions{Dir: loadersDir, Cache: downloadsDir, Progress: s.a.Stderr}))
}

// copyLoaders puts the files of --loaders where the booter, which sees neither /root nor /tmp, can read them.
func (s *setup) copyLoaders(context.Context) error {
	if err := errors.Join(os.MkdirAll(loadersDir, 0o755), os.Chmod(loadersDir, 0o755)); err != nil {
		return err
	}
	for _, name := range slices.Concat(boot.Loaders(), boot.SignedLoaders()) {
		content, err := os.ReadFile(filepath.Join(s.a.Abs(s.o.loaders), name))
		if err == nil {
			err = atomicfile.Replace(filepath.Join(loadersDir, name), content, 0o644)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// configureBooter redeems a token, so the first booter gets its keys as any other does. Keys that still work,
// as after an interruption or apt purge, are kept, because the booter's name belongs to them. It writes the
// flags last, because they mark the booter as set up.
func (s *setup) configureBooter(ctx context.Context) error {
	token, err := s.booterToken(ctx)
	if err != nil {
		return err
	}
	_, err = s.readPolicyAsBooter(ctx, token.Addresses(), trustOf(token))
	if needsNewKeys(err) {
		err = s.createBooterKeys(ctx, token)
	}
	if err != nil {
		return err
	}
	flags := s.booterArguments(s.o, token.Addresses(), token.Fingerprint)
	if !s.addBooter { // an operator may have edited the flags, and the control plane may be a new one
		flags = withCA(variable(s.f.files[s.booter.env], booterFlags), token.Fingerprint)
	}
	s.f.files[s.booter.env] = withVariable(s.f.files[s.booter.env], booterFlags, flags)
	return atomicfile.Replace(s.booter.env, []byte(s.f.files[s.booter.env]), 0o640)
}

// hasLostKeys reports whether a booter that is set up must join again, as after a revocation. It ignores
// other errors, because the step that starts the booter reports them.
func (s *setup) hasLostKeys(ctx context.Context) bool {
	if s.booter.name == "" || s.addBooter {
		return false
	}
	if token := s.o.token; token != nil {
		_, err := s.readPolicyAsBooter(ctx, token.Addresses(), trustOf(*token))
		return needsNewKeys(err)
	}
	c, err := s.a.ResolveConnection()
	if err != nil {
		return false
	}
	// A booter that was pointed at another site fails the check of the CA, and so keeps its keys.
	_, err = s.readPolicyAsBooter(ctx, s.booterFlag("--control", c.URL), client.Trust{CA: c.CA})
	return needsNewKeys(err)
}

func trustOf(token enrolltoken.Token) client.Trust {
	return client.Trust{Fingerprint: hex.EncodeToString(token.Fingerprint)}
}

func (s *setup) booterToken(ctx context.Context) (enrolltoken.Token, error) {
	if s.o.token != nil {
		return *s.o.token, nil
	}
	f, err := s.a.Connect(ctx)
	if err != nil {
		return enrolltoken.Token{}, err
	}
	policy, err := f.BootPolicy(ctx)
	if err != nil {
		return enrolltoken.Token{}, err
	}
	issued, err := f.IssueBooterToken(ctx, api.BooterNetworks{Networks: networksAt(policy, s.f.addresses)})
	if err != nil {
		return enrolltoken.Token{}, err
	}
	return enrolltoken.Decode(issued.Token)
}

func (s *setup) createBooterKeys(ctx context.Context, token enrolltoken.Token) error {
	name, err := s.booterName()
	if err != nil {
		return err
	}
	f, err := s.a.Dial(cmdutil.Connection{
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
	// A booter reads its keys only when it starts.
	if err := execute(ctx, "systemctl", "stop", s.booter.name); err != nil {
		return err
	}
	// Only the second key is checked later, so it must not exist without the first.
	if err := atomicfile.Replace(s.booterFlag("--enroll-key-file", s.booter.enrollKey), []byte(keys.Enroll+"\n"), 0o600); err != nil {
		return err
	}
	if err := atomicfile.Replace(s.booterFlag("--key-file", s.booter.key), []byte(keys.Booter+"\n"), 0o600); err != nil {
		return err
	}
	return cmdutil.ErrorOf(s.readPolicyAsBooter(ctx, token.Addresses(), trustOf(token)))
}

// readPolicyAsBooter makes the booter's first request to a control plane, with the booter's key.
// The policy has only the booter's networks.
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

// booterFlag returns the value of one of the booter's flags, which an operator may have edited.
func (s *setup) booterFlag(name, fallback string) string {
	_, flags := booterFor(s.o.iface, s.f.files)
	return cmp.Or(flagValue(flags, name), fallback)
}

// booterName returns the name with which the booter joins.
func (s *setup) booterName() (string, error) {
	name, err := os.Hostname()
	if strings.Contains(s.booter.name, "@") {
		name += "-" + s.o.iface
	}
	return s.booterFlag("--name", name), err
}

func (s *setup) runBooter(ctx context.Context) error {
	if s.o.token != nil { // without its network, its machines could get the addresses of another
		policy, err := s.readPolicyAsBooter(ctx, s.o.token.Addresses(), trustOf(*s.o.token))
		if err != nil {
			return err
		}
		name, err := s.booterName()
		if err != nil {
			return err
		}
		if err := s.checkJoinedNetwork(s.o, s.f, policy, name); err != nil {
			return err
		}
	}
	if err := execute(ctx, "systemctl", "enable", "--now", s.booter.name); err != nil {
		return err
	}
	const patience = 10 * time.Minute
	limited, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	err := s.a.WaitUntil(limited, s.awaitBooter)
	if err != nil && ctx.Err() == nil && limited.Err() != nil {
		return fmt.Errorf("it is not ready after %v; see journalctl -u %s", patience, s.booter.name)
	}
	return err
}

// awaitBooter is met when the booter listens and, if the control plane is here to ask, can serve the image.
func (s *setup) awaitBooter(ctx context.Context) (pending string, err error) {
	// A booter always listens at the interface's first address.
	address := net.JoinHostPort(s.booterFlag("--address", s.f.addresses[0].Addr().String()), s.booterFlag("--bus-port", "5672"))
	conn, refused := (&net.Dialer{Timeout: 5 * time.Second}).DialContext(ctx, "tcp", address)
	if refused == nil {
		conn.Close()
	}
	switch {
	case !isRunning(ctx, s.booter.name):
		return "", notRunning(ctx, s.booter.name)
	case refused != nil:
		return "the booter to listen", nil
	case s.o.token != nil:
		return "", nil
	}
	f, err := s.a.Connect(ctx)
	if err != nil {
		return "", err
	}
	name, err := s.booterName()
	if err != nil {
		return "", err
	}
	policy, err := f.BootPolicy(ctx)
	if err != nil {
		return "", err
	}
	booters, err := f.Booters(ctx)
	i := slices.IndexFunc(booters, func(b api.BooterStatus) bool { return b.Booter == name && b.LastSeen != nil && !b.Stopped })
	if i < 0 {
		return "the booter to report", err
	}
	switch b := booters[i]; {
	case b.Offline && !s.f.noCarrier: // a bridge or a direct cable has none until a machine is powered on
		pending = "the booter to serve"
	case !slices.Contains(b.Staged, cmdutil.OrZero(policy.EnrollmentImage).Digest):
		pending = "the booter to download the image"
	default:
		return "", nil
	}
	return strings.Join(append([]string{pending}, booters[i].Errors...), ": "), nil
}
