package lab

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/credential"
	"muster.internal/internal/image"
	"muster.internal/internal/statedir"
	"muster.internal/internal/sys/dirowner"
)

// A Site is a complete muster installation on the lab's network segment: musterd and
// muster-booter processes, an enrollment image, and an operator's client.
type Site struct {
	*Segment
	Dir      string
	Programs string // directory with musterd, muster-booter, muster-host and muster
	URL      string // control plane URL, reachable from outside the segment
	CA       string // path of the control plane's CA certificate
	Token    string // the first operator's token
	Operator *client.Client
	Image    api.Image
	Control  *Program
	Booter   *Program
	Loaders  string // directory of the boot loaders

	watch func(who string, l Line)
}

// A SiteConfig configures a Site.
type SiteConfig struct {
	Dir      string // directory for all state; must be empty or absent
	Programs string // directory with musterd, muster-booter, muster-host and muster
	Cache    string // cache of downloaded packages for the image
	// ImageDir is a prebuilt image. If empty, an image is built.
	ImageDir string
	// Arches are the architectures of the image to build. The default is amd64.
	Arches []string
	// Loaders is the directory of boot loaders. The default is the installed ipxe
	// package or, with FetchLoaders, one downloaded from a newer Debian release.
	Loaders      string
	FetchLoaders bool
	// Progress, if set, receives one line for each step of NewSite.
	Progress io.Writer
	// Watch, if set, receives every output line of the programs and machines.
	Watch func(who string, l Line)
}

const (
	controlPort = "8443"
	// AdminNetwork is the name of the site's only network.
	AdminNetwork = "admin"
)

// NewSite starts and configures an installation, ready for the first machine to be
// powered on.
func NewSite(ctx context.Context, c SiteConfig) (_ *Site, err error) {
	if c.Progress == nil {
		c.Progress = io.Discard
	}
	if err := dirowner.MkdirAll(c.Dir, 0o755); err != nil {
		return nil, err
	}
	s := &Site{Dir: c.Dir, Programs: c.Programs, CA: filepath.Join(c.Dir, "ca.pem"), watch: c.Watch}
	if c.ImageDir == "" {
		fmt.Fprintln(c.Progress, "building the boot image")
		c.ImageDir, err = image.Build(ctx, image.Options{
			Name:       "lab",
			InitrdOnly: true,
			Arches:     c.Arches,
			Out:        filepath.Join(c.Dir, "image"),
			Cache:      c.Cache,
			Host:       filepath.Join(c.Programs, "muster-host"),
			Progress:   c.Progress,
		})
		if err != nil {
			return nil, err
		}
	}
	if c.Loaders == "" && c.FetchLoaders {
		c.Loaders = filepath.Join(c.Dir, "ipxe")
		if _, err = image.FetchLoaders(ctx, image.LoaderOptions{Dir: c.Loaders, Cache: c.Cache, Progress: c.Progress}); err != nil {
			return nil, err
		}
	}
	s.Loaders = cmp.Or(c.Loaders, "/usr/lib/ipxe")

	if s.Segment, err = NewSegment(ctx); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	fmt.Fprintln(c.Progress, "starting musterd and muster-booter in the network namespace", s.Name)
	if err := s.startControl(ctx); err != nil {
		return nil, err
	}
	if s.Image, err = s.addImage(ctx, c.ImageDir); err != nil {
		return nil, err
	}
	if err := s.setPolicy(ctx); err != nil {
		return nil, err
	}
	if err := s.startBooter(ctx); err != nil {
		return nil, err
	}
	return s, s.WaitStaged(ctx, s.Booter)
}

func (s *Site) programPath(name string) string { return filepath.Join(s.Programs, name) }

func (s *Site) startControl(ctx context.Context) error {
	dir := filepath.Join(s.Dir, "control")
	s.Control = s.NewProgram("musterd", s.Dir, time.Now(), func() *exec.Cmd {
		return exec.Command(s.programPath("musterd"), "--dir", dir, "--listen", ServerIP+":"+controlPort)
	})
	s.Control.Watch(s.watch)
	if err := s.Control.Start(); err != nil {
		return err
	}
	if _, err := s.Control.WaitFor(ctx, 0, regexp.MustCompile(`msg=serving`)); err != nil {
		return err
	}
	return s.Login(ctx, dir)
}

// Login logs in as the first operator of the running control plane whose state is in dir. It sets
// s.URL, s.Token and s.Operator, and writes the files s.CA and lab.env.
func (s *Site) Login(ctx context.Context, dir string) error {
	outside, err := s.Forward(ServerIP + ":" + controlPort)
	if err != nil {
		return err
	}
	s.URL = "https://" + outside
	ca, err := exec.CommandContext(ctx, s.programPath("musterd"), "--dir", dir, "ca").Output()
	if err != nil {
		return fmt.Errorf("musterd ca: %w", err)
	}
	// "musterd ca" prints a fingerprint after the certificate. Keep only the certificate.
	pem, _, ok := strings.Cut(string(ca), "-----END CERTIFICATE-----")
	if !ok {
		return errors.New("musterd ca printed no certificate")
	}
	pem += "-----END CERTIFICATE-----\n"
	if err := os.WriteFile(s.CA, []byte(pem), 0o644); err != nil {
		return err
	}
	anonymous, err := client.New(s.URL, "", client.Trust{CA: []byte(pem)})
	if err != nil {
		return err
	}
	login, err := statedir.ReadFirstLogin(dir)
	if err != nil {
		return err
	}
	token, err := anonymous.Login(ctx, api.Login{Name: login.Operator, Password: login.Password})
	if err != nil {
		return err
	}
	s.Token, s.Operator = token.Token, anonymous.WithToken(token.Token)
	file, err := filepath.Abs(s.CA) // the shell that sources lab.env has a different working directory
	if err != nil {
		return err
	}
	env := fmt.Sprintf("export MUSTER_URL='%s' MUSTER_KEY='%s' MUSTER_CA='%s'\n", s.URL, s.Token, file)
	return os.WriteFile(filepath.Join(s.Dir, "lab.env"), []byte(env), 0o600)
}

func (s *Site) addImage(ctx context.Context, dir string) (api.Image, error) {
	i, blobs, err := image.ReadDir(dir)
	if err != nil {
		return i, err
	}
	for _, f := range image.Files(i) {
		r, err := blobs.Open(f.Digest)
		if err != nil {
			return i, err
		}
		err = s.Operator.PutBlob(ctx, f.Digest, f.Size, r)
		r.Close()
		if err != nil {
			return i, err
		}
	}
	// Replace any image of the same name, which an earlier run may have added.
	return s.Operator.AddImage(ctx, i, true)
}

func (s *Site) setPolicy(ctx context.Context) error {
	p, err := s.Operator.BootPolicy(ctx)
	if err != nil {
		return err
	}
	p.EnrollmentImage = &api.ImageRef{Name: s.Image.Name}
	p.Networks = []api.AdminNetwork{
		{Name: AdminNetwork, Prefix: segmentSubnet, Start: "10.77.0.101", End: "10.77.0.199", Interface: s.Bridge},
	}
	_, err = s.Operator.SetBootPolicy(ctx, p)
	return err
}

// JoinBooter creates and saves the API keys with which the named booter serves AdminNetwork.
// If an earlier run has left a key for that booter, JoinBooter revokes it first.
func (s *Site) JoinBooter(ctx context.Context, name string) error {
	if old, err := os.ReadFile(s.keyFile(name, api.ScopeBooter)); err == nil {
		if err := s.Operator.RevokeKey(ctx, credential.KeyID(strings.TrimSpace(string(old)))); err != nil {
			return err
		}
	}
	keys, err := clientfile.JoinBooter(ctx, s.Operator, s.Operator, name, AdminNetwork)
	if err != nil {
		return err
	}
	if err := os.WriteFile(s.keyFile(name, api.ScopeBooter), []byte(keys.Booter+"\n"), 0o600); err != nil {
		return err
	}
	return os.WriteFile(s.keyFile(name, api.ScopeURenroll), []byte(keys.Enroll+"\n"), 0o600)
}

func (s *Site) startBooter(ctx context.Context) error {
	if err := s.JoinBooter(ctx, "muster-booter"); err != nil {
		return err
	}
	password := make([]byte, 12)
	if _, err := rand.Read(password); err != nil {
		return err
	}
	if err := os.WriteFile(s.BusPasswordFile(), []byte(hex.EncodeToString(password)+"\n"), 0o600); err != nil {
		return err
	}
	s.Booter = s.NewBooter(s.Namespace, "muster-booter", s.Bridge)
	return s.Serve(ctx, s.Booter)
}

// NewBooter returns an unstarted booter in ns, with the given extra flags. Call JoinBooter with the
// same name before starting it. All booters require the same password from the new machines that
// connect to them.
func (s *Site) NewBooter(ns *Namespace, name, iface string, extraFlags ...string) *Program {
	dir := filepath.Join(s.Dir, name+".dir") // the booter creates it, owned by its unprivileged user
	b := ns.NewProgram(name, s.Dir, s.Control.start, func() *exec.Cmd {
		args := []string{
			"--name", name, "--dir", dir, "--control", "https://" + ServerIP + ":" + controlPort, "--ca", s.CA,
			"--key-file", s.keyFile(name, api.ScopeBooter), "--enroll-key-file", s.keyFile(name, api.ScopeURenroll),
			"--interface", iface, "--bus-password-file", s.BusPasswordFile(), "--ipxe", s.Loaders, "--user", "nobody",
		}
		return exec.Command(s.programPath("muster-booter"), append(args, extraFlags...)...)
	})
	b.Watch(s.watch)
	return b
}

// Serve starts a server and waits until it logs that it is serving.
func (s *Site) Serve(ctx context.Context, booter *Program) error {
	mark := booter.Mark()
	if err := booter.Start(); err != nil {
		return err
	}
	_, err := booter.WaitFor(ctx, mark, regexp.MustCompile(`msg=serving`))
	return err
}

func (s *Site) keyFile(booter string, scope api.Scope) string {
	return filepath.Join(s.Dir, booter+"."+string(scope)+".key")
}

// BusPasswordFile returns the path of the file that holds the password with which new machines connect
// to the booters.
func (s *Site) BusPasswordFile() string { return filepath.Join(s.Dir, "bus.password") }

// WaitStaged waits until a booter has downloaded the image and can serve it.
func (s *Site) WaitStaged(ctx context.Context, booter *Program) error {
	return s.Until(ctx, booter.Name+" has staged the image", func() (bool, error) {
		bs, err := s.Operator.Booters(ctx)
		return slices.ContainsFunc(bs, func(b api.BooterStatus) bool {
			return b.Booter == booter.Name && slices.Contains(b.Staged, s.Image.Digest)
		}), err
	})
}

// Until polls f until it returns true. It tolerates errors, because the control plane
// may be restarting.
func (s *Site) Until(ctx context.Context, what string, f func() (bool, error)) error {
	for {
		yes, err := f()
		if yes {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("gave up waiting until %s: %w (last error: %v)", what, context.Cause(ctx), err)
		case <-time.After(250 * time.Millisecond):
		}
	}
}

// NewMachine adds a powered-off machine with two disks. Its name, UUID, MAC address and
// serial number are derived from n, which starts at 1.
func (s *Site) NewMachine(ctx context.Context, n int, f Firmware) (*Machine, error) {
	m, err := s.Segment.NewMachine(ctx, s.Dir, MachineSpec{
		Name: fmt.Sprintf("%s%d", f, n), Firmware: f,
		UUID:   fmt.Sprintf("00112233-4455-6677-8899-aabbccdd%04x", n),
		MAC:    fmt.Sprintf("52:54:00:77:%02x:%02x", n>>8, n&255),
		Serial: fmt.Sprintf("LAB%05d", n),
		Disks:  []int64{1 << 30, 1 << 30},
	})
	if err != nil {
		return m, err
	}
	m.Watch(s.watch)
	return m, nil
}

// WaitRegistration waits until the machine's registration satisfies the callback, and gives up if the
// machine is off. The string argument describes the awaited condition for error messages.
func (s *Site) WaitRegistration(
	ctx context.Context, m *Machine, what string, want func(api.Registration) bool,
) (api.Registration, error) {
	var r api.Registration
	watched, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	err := s.Until(watched, m.Name+" "+what, func() (bool, error) {
		var err error
		r, err = s.Operator.Registration(ctx, m.UUID)
		if !m.On() {
			stop(fmt.Errorf("%s is off", m.Name))
		}
		if err != nil {
			return false, err
		}
		return want(r), nil
	})
	if err != nil {
		err = fmt.Errorf("%w; its registration is %s %q%s", err, r.State, r.LastSetupError, m.Tail())
	}
	return r, err
}

// Surveyed waits until the machine's disks have been inspected, so that its setup can
// be approved.
func (s *Site) Surveyed(ctx context.Context, m *Machine) (api.Registration, error) {
	return s.WaitRegistration(ctx, m, "is surveyed and awaiting setup", func(r api.Registration) bool {
		// The survey could be from an earlier boot, so also check that the machine has not disconnected.
		return r.State == api.AwaitingSetup && r.SurveyedAt != nil && r.DisconnectReason == ""
	})
}

// Approve fetches the setup plan and approves exactly that plan, as an operator does.
func (s *Site) Approve(ctx context.Context, m *Machine, r api.SetupRequest) (api.SetupPlan, api.SetupGrant, error) {
	r.Pool, r.Compression = cmp.Or(r.Pool, m.Pool()), cmp.Or(r.Compression, m.Compression)
	plan, err := s.Operator.PlanSetup(ctx, m.UUID, r)
	if err != nil {
		return plan, api.SetupGrant{}, err
	}
	g, err := s.Operator.ApproveSetup(ctx, m.UUID, api.SetupApproval{SetupRequest: r, Plan: plan.Digest, Confirm: m.Serial})
	return plan, g, err
}

// CLI runs the muster command as the first operator and returns its standard output.
func (s *Site) CLI(ctx context.Context, args ...string) (string, error) {
	return s.CLIWithInput(ctx, "", args...)
}

// CLIWithInput is like CLI, for a command that asks questions.
func (s *Site) CLIWithInput(ctx context.Context, input string, args ...string) (string, error) {
	c := exec.CommandContext(ctx, s.programPath("muster"), args...)
	c.Stdin = strings.NewReader(input)
	c.Env = append(os.Environ(), "MUSTER_URL="+s.URL, "MUSTER_KEY="+s.Token, "MUSTER_CA="+s.CA)
	var stderr strings.Builder
	c.Stderr = &stderr
	out, err := c.Output()
	if err != nil {
		err = fmt.Errorf("muster %s: %w: %s", strings.Join(args, " "), err, strings.TrimSpace(stderr.String()))
	}
	return string(out), err
}
