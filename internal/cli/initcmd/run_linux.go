package initcmd

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/imagecmd"
	"muster.internal/internal/control"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/flock"
)

// imageDir holds the image until it is uploaded. A repeated run overwrites what an interrupted one left.
const imageDir = "/var/cache/muster-init"

// A setup carries out a plan.
type setup struct {
	a *cmdutil.App
	o options
	f facts
	plan
}

// A step checks its own effect before it returns.
type step struct {
	title string
	do    func(context.Context) error
}

func run(a *cmdutil.App, c *cobra.Command, o options) error {
	ctx := c.Context()
	if err := checkServer(); err != nil {
		return err
	}
	dir, err := os.Open(configDir)
	if err != nil {
		return err
	}
	lock, err := flock.Take(dir)
	if errors.Is(err, flock.ErrHeld) {
		return errors.New("another muster init is running on this server; wait for it, or interrupt it")
	} else if err != nil {
		return err
	}
	defer lock.Close()

	s := &setup{a: a, o: o}
	if o.loaders != "" { // the booter has another working directory
		if s.o.loaders, err = filepath.Abs(a.Abs(o.loaders)); err != nil {
			return err
		}
	}
	if s.f, err = observe(ctx, a, s.o); err != nil {
		return err
	}
	if s.plan, err = decide(s.o, s.f); err != nil {
		return err
	}
	if err := s.checkInputs(); err != nil {
		return err
	}
	steps := s.steps()
	show := func(w io.Writer) { s.printPlan(w, steps) }
	if !a.Flags.DryRun {
		show(a.Stderr)
	}
	if err := a.ConfirmChange(c, cmdutil.Change{Action: "set up this server", Details: show}); err != nil {
		return err
	}
	for i, step := range steps {
		fmt.Fprintf(a.Stderr, "[%d/%d] %s\n", i+1, len(steps), step.title)
		if err := step.do(ctx); err != nil {
			return cmdutil.WithHint(fmt.Errorf("cannot %s: %w", step.title, err), "repeat this command to continue from here")
		}
	}
	return s.printResult()
}

// checkInputs finds missing programs and files before anything is changed.
func (s *setup) checkInputs() error {
	var programs, missing []string // each is in the package of the same name
	if s.startControl {
		programs = []string{"muster-host"}
	}
	if s.addImage && s.o.image == "" {
		programs = []string{"muster-host", "mmdebstrap", "kmod"}
	}
	for _, name := range programs {
		if _, err := exec.LookPath(name); err != nil {
			missing = append(missing, name)
		}
	}
	if len(missing) > 0 {
		return cmdutil.WithHint(fmt.Errorf("cannot find %s", strings.Join(missing, ", ")), "install the packages with those names")
	}
	if s.addImage && s.o.image != "" {
		if _, _, err := image.ReadDir(s.a.Abs(s.o.image)); err != nil {
			return cmdutil.Usagef("--image: %v", err)
		}
	}
	if s.addBooter && s.o.loaders != "" {
		if files, _ := filepath.Glob(s.o.loaders + "/*.efi"); len(files) == 0 || strings.ContainsAny(s.o.loaders, " \t\n\"'\\$") {
			return cmdutil.Usagef("--loaders: %s must contain boot loaders, and its path no spaces or quotes", s.o.loaders)
		}
	}
	return nil
}

func (s *setup) steps() (steps []step) {
	add := func(needed bool, title string, do func(context.Context) error) {
		if needed {
			steps = append(steps, step{title, do})
		}
	}
	add(s.startControl, "start musterd", s.runControl)
	add(s.addNetwork, "add the network to the boot policy", s.setNetwork)
	add(s.addImage && s.o.image == "", "build a Debian image, which takes a few minutes", s.buildImage)
	add(s.addImage, "upload the image, and select it for new machines", s.setImage)
	add(s.addBooter && s.o.loaders == "", "download iPXE and the signed boot loaders", s.fetchLoaders)
	add(s.addBooter, "create the booter's keys and "+s.booter.env, s.configureBooter)
	add(s.o.iface != "", "start "+s.booter.name+" unless it runs, and check it", s.runBooter)
	return steps
}

func (s *setup) printPlan(w io.Writer, steps []step) {
	var fields []any
	switch {
	case s.o.token != nil:
		fields = append(fields, "control plane", s.o.token.URL)
	case s.controlEnv != "":
		address := flagValue(strings.Fields(variable(s.controlEnv, controlFlags)), "--name")
		database := map[bool]string{false: "SQLite", true: "PostgreSQL"}[variable(s.controlEnv, controlStore) != ""]
		fields = append(fields, "control plane", "https://"+net.JoinHostPort(address, "8443")+", with "+database)
	default:
		fields = append(fields, "control plane", "as set up in "+controlEnv)
	}
	if n := s.network; s.o.iface != "" {
		role := "the booter assigns " + n.Start + " to " + n.End + ", which nothing else may use"
		if s.proxy {
			role = "proxy; your DHCP server assigns " + n.Start + " to " + n.End
		}
		fields = append(fields, "boot network", n.Prefix+" on "+s.o.iface, "DHCP", role,
			"gateway", cmp.Or(n.Gateway, none), "resolvers", cmp.Or(strings.Join(n.Resolvers, " "), none))
	}
	for _, key := range s.sshKeys {
		fingerprint, comment := api.DescribeSSHKey(key)
		fields = append(fields, "root's SSH key", strings.TrimSpace(fingerprint+" "+display.Clean(comment)))
	}
	s.a.PrintFields(w, fields...)
	fmt.Fprintln(w)
	for i, step := range steps {
		fmt.Fprintf(w, "%d. %s\n", i+1, step.title)
	}
	if len(steps) == 0 {
		fmt.Fprintln(w, "there is nothing left to do")
	}
	for _, warning := range s.warnings {
		s.a.Warn(w, "%s", warning)
	}
}

// runControl applies the first-node bundle, which also installs PostgreSQL if that was chosen.
func (s *setup) runControl(ctx context.Context) error {
	if s.controlEnv != "" {
		if err := atomicfile.Replace(controlEnv, []byte(s.controlEnv), 0o640); err != nil {
			return err
		}
	}
	defer s.showElapsed().stop()
	if err := execute(ctx, "muster-host", "reconcile", "--bundle", s.bundle); err != nil {
		return err
	}
	if !isRunning(ctx, "musterd") {
		return notRunning(ctx, "musterd")
	}
	if err := checkLocal(s.a); err != nil {
		return err
	}
	f, err := s.a.Connect(ctx)
	if err != nil {
		return err
	}
	return f.Ready(ctx)
}

// editPolicy reads the boot policy again, because the plan may have been made while musterd was down.
func (s *setup) editPolicy(ctx context.Context, edit func(cmdutil.Fleet, *api.BootPolicy) (changed bool, err error)) error {
	f, err := s.a.Connect(ctx)
	if err != nil {
		return err
	}
	policy, err := f.BootPolicy(ctx)
	if err != nil {
		return err
	}
	if changed, err := edit(f, &policy); err != nil || !changed {
		return err
	}
	return cmdutil.ErrorOf(f.SetBootPolicy(ctx, policy))
}

func (s *setup) setNetwork(ctx context.Context) error {
	return s.editPolicy(ctx, func(_ cmdutil.Fleet, p *api.BootPolicy) (_ bool, err error) {
		before := len(p.Networks)
		if *p, err = withNetwork(*p, s.network, s.sshKeys); err == nil && len(p.Networks) == before {
			fmt.Fprintln(s.a.Stderr, "the boot policy has this network already, and keeps its settings")
		}
		return len(p.Networks) > before, err
	})
}

func (s *setup) buildImage(ctx context.Context) error {
	progress := s.showElapsed()
	defer progress.stop()
	return cmdutil.ErrorOf(image.Build(ctx, image.Options{
		Out: imageDir, Arches: []string{runtime.GOARCH}, Kernel: "generic", ZFS: "none", Progress: progress,
	}))
}

func (s *setup) setImage(ctx context.Context) error {
	err := s.editPolicy(ctx, func(f cmdutil.Fleet, p *api.BootPolicy) (bool, error) {
		if p.EnrollmentImage != nil {
			fmt.Fprintln(s.a.Stderr, "the boot policy has an image already, and keeps it")
			return false, nil
		}
		i, err := imagecmd.UploadFiles(ctx, s.a, f, s.a.Abs(cmp.Or(s.o.image, imageDir)))
		if err == nil {
			i, err = f.AddImage(ctx, i)
		}
		p.EnrollmentImage = &api.ImageRef{Name: i.Name}
		return true, err
	})
	if err != nil || s.o.image != "" {
		return err
	}
	return os.RemoveAll(imageDir)
}

func (s *setup) fetchLoaders(ctx context.Context) error {
	progress := s.showElapsed()
	defer progress.stop()
	return cmdutil.ErrorOf(image.FetchLoaders(ctx, image.LoaderOptions{Dir: loadersDir, Progress: progress}))
}

// configureBooter redeems a token, so the first booter gets its keys as any other does. It writes
// the flags last, because they mark the booter as set up.
func (s *setup) configureBooter(ctx context.Context) error {
	token, err := s.booterToken(ctx)
	if err != nil {
		return err
	}
	name, err := s.booterName()
	if err != nil {
		return err
	}
	f, err := s.a.Dial(cmdutil.Connection{URL: token.Addresses(), Token: token.APIKey(), Fingerprint: hex.EncodeToString(token.Fingerprint)})
	if err != nil {
		return err
	}
	keys, err := f.JoinBooter(ctx, api.JoinRequest{Booter: name})
	if api.IsCode(err, api.CodeUnauthenticated) {
		return errors.New("the token has been used, has expired, or is not a booter's; issue another with muster boot booter token")
	} else if err != nil {
		return err
	}
	if err := errors.Join(atomicfile.Replace(s.booter.key, []byte(keys.Booter+"\n"), 0o600),
		atomicfile.Replace(s.booter.enrollKey, []byte(keys.Enroll+"\n"), 0o600)); err != nil {
		return err
	}
	env := withVariable(s.f.files[s.booter.env], booterFlags, s.booterArguments(s.o, token.Addresses(), token.Fingerprint))
	s.f.files[s.booter.env] = env
	return atomicfile.Replace(s.booter.env, []byte(env), 0o640)
}

func (s *setup) booterToken(ctx context.Context) (enrolltoken.Token, error) {
	if s.o.token != nil {
		return *s.o.token, nil
	}
	f, err := s.a.Connect(ctx)
	if err != nil {
		return enrolltoken.Token{}, err
	}
	issued, err := f.IssueBooterToken(ctx)
	if err != nil {
		return enrolltoken.Token{}, err
	}
	return enrolltoken.Decode(issued.Token)
}

// booterName returns the name under which the booter reports.
func (s *setup) booterName() (string, error) {
	name, err := os.Hostname()
	if strings.Contains(s.booter.name, "@") {
		name += "-" + s.o.iface
	}
	_, flags := booterFor(s.o.iface, s.f.files)
	return cmp.Or(flagValue(flags, "--name"), name), err
}

func (s *setup) runBooter(ctx context.Context) error {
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
	_, flags := booterFor(s.o.iface, s.f.files)
	address := net.JoinHostPort(s.f.address.Addr().String(), cmp.Or(flagValue(flags, "--bus-port"), "5672"))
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
	i := slices.IndexFunc(booters, func(b api.BooterStatus) bool { return b.Booter == name && !b.Stopped && !b.Offline })
	switch {
	case i < 0:
		return "the booter to report", err
	case !slices.Contains(booters[i].Staged, cmdutil.OrZero(policy.EnrollmentImage).Digest):
		return strings.Join(append([]string{"the booter to download the image"}, booters[i].Errors...), ": "), nil
	}
	return "", nil
}

func (s *setup) printResult() error {
	if s.o.token != nil {
		n := s.network
		network := fmt.Sprintf("name=%s,interface=%s,prefix=%s,range=%s-%s", n.Name, n.Interface, n.Prefix, n.Start, n.End)
		if n.Gateway != "" {
			network += ",gateway=" + n.Gateway
		}
		for _, resolver := range n.Resolvers {
			network += ",resolver=" + resolver
		}
		return s.a.PrintResultf(map[string]any{"url": s.o.token.URL, "network": n},
			"the booter runs; unless the boot policy has its network, add it as an admin: muster boot policy set --network %s", network)
	}
	c, err := s.a.ResolveConnection()
	if err != nil {
		return err
	}
	signIn, file := "with your name and password", control.FirstLoginFile(controlDir)
	if _, err := os.Stat(file); err == nil {
		signIn = "as " + control.FirstOperator + ", with the password in " + file
	}
	next := "power on a machine, find its serial number with muster machine ls, and run: muster machine approve SERIAL --wait"
	if s.o.iface == "" {
		next = "make this server a node with: muster auth token issue | muster-host enroll --token -"
	}
	return s.a.PrintResult(map[string]string{"url": c.URL}, func(w io.Writer) {
		fmt.Fprintln(w, "\nmuster is running, and starts again after a reboot")
		s.a.PrintFields(w, "console", c.URL, "sign in", signIn, "next", next)
	})
}

// execute runs a program, whose output is shown only if it fails.
func execute(ctx context.Context, program string, args ...string) error {
	if out, err := exec.CommandContext(ctx, program, args...).CombinedOutput(); err != nil {
		return cmp.Or(ctx.Err(), fmt.Errorf("%s %s: %w\n%s", program, strings.Join(args, " "), err, strings.TrimSpace(string(out))))
	}
	return nil
}

func notRunning(ctx context.Context, unit string) error {
	log, _ := exec.CommandContext(ctx, "journalctl", "--quiet", "--output=cat", "--lines=8", "--unit", unit).Output()
	return fmt.Errorf("%s does not stay running; its log ends with:\n%s", unit, strings.TrimSpace(string(log)))
}

// An elapsedWriter passes on the progress of a step, and adds its duration while the step is silent.
type elapsedWriter struct {
	mu    sync.Mutex
	w     io.Writer
	timer *time.Timer // nil once stopped
}

const silence = 30 * time.Second

func (s *setup) showElapsed() *elapsedWriter {
	e, start := &elapsedWriter{w: s.a.Stderr}, time.Now()
	e.mu.Lock()
	defer e.mu.Unlock()
	e.timer = time.AfterFunc(silence, func() { fmt.Fprintf(e, "still working, %s so far\n", time.Since(start).Round(time.Second)) })
	return e
}

func (e *elapsedWriter) Write(p []byte) (int, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.timer == nil {
		return len(p), nil
	}
	e.timer.Reset(silence)
	return e.w.Write(p)
}

func (e *elapsedWriter) stop() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.timer.Stop()
	e.timer = nil
}
