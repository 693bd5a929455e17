package initcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli/bootcmd"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/imagecmd"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/image"
	"muster.internal/internal/statedir"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/flock"
)

// workDir exists until a run has finished. A repeated run reuses the downloads of an interrupted one, and overwrites its image.
const (
	workDir      = "/var/cache/muster-init"
	imageDir     = workDir + "/image"
	downloadsDir = workDir + "/downloads"
)

// A setup carries out a plan.
type setup struct {
	a *cmdutil.App
	o options
	f facts
	plan

	firewallWarning string
	replaceKeys     bool // of a booter that is set up
}

// A step checks its own effect before it returns.
type step struct {
	title string
	do    func(context.Context) error
	// offline is the flag that replaces the step, if it needs a Debian mirror.
	offline string
}

func run(a *cmdutil.App, c *cobra.Command, o options) error {
	if err := checkServer(a); err != nil {
		return err
	}
	if !a.Flags.DryRun { // which changes nothing, and may precede the package that creates the directory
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
	}
	for {
		s := &setup{a: a, o: o}
		if err := s.planAndApply(c); err != nil {
			return err
		}
		if s.partial {
			continue
		}
		if err := os.RemoveAll(workDir); err != nil {
			return err
		}
		if s.firewallWarning != "" { // the plan has scrolled out of sight
			a.Warn(a.Stderr, "%s", s.firewallWarning)
		}
		return s.printResult()
	}
}

func (s *setup) planAndApply(c *cobra.Command) (err error) {
	ctx, a := c.Context(), s.a
	if s.f, err = observe(ctx, a, s.o); err != nil {
		return err
	}
	if s.plan, err = decide(s.o, s.f); err != nil {
		return err
	}
	if err := s.checkInputs(); err != nil {
		return err
	}
	if s.addBooter && !s.f.noCarrier { // only now, so that a mistake is reported without this wait
		if err := s.f.readOffers(ctx, a, s.o); err != nil {
			return err
		}
		if s.plan, err = decide(s.o, s.f); err != nil {
			return err
		}
	}
	if err := cmp.Or(s.checkPorts(ctx), s.checkSpace()); err != nil {
		return err
	}
	if !s.partial {
		s.firewallWarning = readFirewall(ctx).warning(s.traffic(s.o, s.f))
	}
	if s.firewallWarning != "" {
		s.warn("%s", s.firewallWarning)
	}
	s.replaceKeys = s.hasLostKeys(ctx)
	if s.replaceKeys {
		s.warnOfLostNetworks(s.o)
	}
	steps := s.steps()
	show := func(w io.Writer) { s.printPlan(w, steps) }
	if !a.Flags.DryRun {
		show(a.Stderr)
	}
	change := cmdutil.Change{Action: "set up this server", Details: show, Harmless: len(steps) == 0}
	if err := a.ConfirmChange(c, change); err != nil {
		return err
	}
	for i, step := range steps {
		fmt.Fprintf(a.Stderr, "[%d/%d] %s\n", i+1, len(steps), step.title)
		end := a.BeginStage("still working: " + step.title)
		err := step.do(ctx)
		end()
		if err != nil {
			return s.explainFailure(step, err)
		}
	}
	return nil
}

// explainFailure adds the step and a remedy to its error.
func (s *setup) explainFailure(failed step, err error) error {
	err = fmt.Errorf("cannot %s: %w", failed.title, err)
	const repeat = "repeat this command to continue from here"
	unreachable := errors.As(err, new(*client.Unreachable))
	switch {
	case cmdutil.HasHint(err):
		return err
	case unreachable && s.o.token != nil:
		return cmdutil.WithHint(err, "check that this server can reach "+s.o.token.URL+", and that no_proxy lists it if https_proxy is set; then "+repeat)
	case unreachable:
		return cmdutil.WithHint(err, localControlHint+"; then "+repeat)
	case failed.offline != "":
		return cmdutil.WithHint(err, repeat+"; if this server cannot reach a Debian mirror, add "+failed.offline)
	}
	return cmdutil.WithHint(err, repeat)
}

func (s *setup) steps() (steps []step) {
	add := func(needed bool, st step) {
		if needed {
			steps = append(steps, st)
		}
	}
	add(s.startControl, step{title: "start musterd", do: s.runControl})
	add(s.addNetwork, step{title: "add the network to the boot policy", do: s.setNetwork})
	add(s.buildsImage(), step{"build a Debian image, which takes a few minutes", s.buildImage, "--image DIR"})
	add(s.addImage, step{title: "upload the image, and select it for new machines", do: s.setImage})
	add(s.addLoaders && s.o.loaders == "", step{"download iPXE and the signed boot loaders", s.fetchLoaders, "--loaders DIR"})
	add(s.addLoaders && s.o.loaders != "", step{title: "copy the boot loaders to " + loadersDir, do: s.copyLoaders})
	add(s.addBooter, step{title: "create the booter's keys and " + s.booter.env, do: s.configureBooter})
	add(s.replaceKeys, step{title: "replace the booter's keys, which are revoked or missing", do: s.configureBooter})
	add(s.o.iface != "" && !s.partial, step{title: "start and check " + s.booter.name, do: s.runBooter})
	return steps
}

func (s *setup) buildsImage() bool { return s.addImage && s.o.image == "" }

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
	switch n := s.network; {
	case s.o.token != nil: // the boot policy, which a token cannot read, decides the rest
		role := map[bool]string{false: "the booter assigns addresses", true: "proxy; your DHCP server assigns addresses"}[s.proxy]
		fields = append(fields, "boot network", n.Prefix+" on "+s.o.iface, "DHCP", role)
	case s.o.iface != "" && !s.partial:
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
	if s.partial {
		fmt.Fprintln(w, "the rest of the plan depends on the boot policy, and is shown once musterd runs")
	}
	for _, warning := range s.warnings {
		s.a.Warn(w, "%s", warning)
	}
}

// runControl starts musterd. On a new server it applies the first-node bundle, which also installs
// PostgreSQL if that was chosen.
func (s *setup) runControl(ctx context.Context) error {
	if s.controlEnv != "" {
		if err := atomicfile.Replace(controlEnv, []byte(s.controlEnv), 0o640); err != nil {
			return err
		}
	}
	command := []string{"systemctl", "enable", "--now", "musterd"}
	if s.bundle != "" {
		command = []string{"muster-host", "reconcile", "--bundle", s.bundle}
	} else if variable(s.f.files[controlEnv], controlStore) == localPostgreSQL {
		// systemctl queues the units in this order, and musterd waits only for one that is already queued.
		command = []string{"systemctl", "enable", "--now", "postgresql", "musterd"}
	}
	if err := execute(ctx, command[0], command[1:]...); err != nil {
		return err
	}
	if !isRunning(ctx, "musterd") {
		return notRunning(ctx, "musterd")
	}
	if err := checkLocal(s.a, s.o); err != nil {
		return err
	}
	f, err := s.a.Connect(ctx)
	if err != nil {
		return err
	}
	return f.Ready(ctx)
}

// editPolicy reads the boot policy again, because someone may have changed it since the plan was made.
func (s *setup) editPolicy(ctx context.Context, edit func(cmdutil.Fleet, *api.BootPolicy) (changed bool, err error)) error {
	f, err := s.a.Connect(ctx)
	if err != nil {
		return err
	}
	return cmdutil.ErrorOf(bootcmd.EditPolicy(ctx, f, func(p *api.BootPolicy) (bool, error) { return edit(f, p) }))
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
	return cmdutil.ErrorOf(image.Build(ctx, image.Options{
		Out: imageDir, Cache: downloadsDir, Arches: []string{runtime.GOARCH}, Kernel: "generic", ZFS: "none", Progress: s.a.Stderr,
	}))
}

func (s *setup) setImage(ctx context.Context) error {
	return s.editPolicy(ctx, func(f cmdutil.Fleet, p *api.BootPolicy) (bool, error) {
		if p.EnrollmentImage != nil {
			fmt.Fprintln(s.a.Stderr, "the boot policy has an image already, and keeps it")
			return false, nil
		}
		i, err := imagecmd.UploadFiles(ctx, s.a, f, s.a.Abs(cmp.Or(s.o.image, imageDir)))
		if err == nil {
			_, err = f.AddImage(ctx, i, false)
		}
		if api.IsCode(err, api.CodeConflict) {
			err = cmdutil.WithHint(err, "to use the stored image, run muster boot policy set --enrollment-image "+
				i.Name+", and then muster init again")
		}
		p.EnrollmentImage = &api.ImageRef{Name: i.Name}
		return true, err
	})
}

func (s *setup) printResult() error {
	if s.o.token != nil {
		return s.a.PrintResultf(map[string]string{"url": s.o.token.URL}, "the booter runs, and starts again after a reboot")
	}
	c, err := s.a.ResolveConnection()
	if err != nil {
		return err
	}
	signIn, file := "with your name and password", statedir.FirstLoginFile(controlDir)
	if _, err := os.Stat(file); err == nil {
		signIn = "as " + statedir.FirstOperator + ", with the password in " + file
	}
	sudo := ""
	if os.Getenv("SUDO_USER") != "" { // only root is logged in
		sudo = "sudo "
	}
	next := "power on a machine, find it with %[1]smuster machine ls, and run: %[1]smuster machine approve SERIAL --wait"
	if s.o.iface == "" && s.f.isNode {
		next = "add network boot, if you need it, with: %[1]smuster init INTERFACE"
	} else if s.o.iface == "" {
		next = "make this server a node with: %[1]smuster auth token issue | %[1]smuster-host enroll --token -"
	}
	return s.a.PrintResult(map[string]string{"url": c.URL}, func(w io.Writer) {
		fmt.Fprintln(w, "\nmuster is running, and starts again after a reboot")
		s.a.PrintFields(w, "console", c.URL, "sign in", signIn, "next", fmt.Sprintf(next, sudo))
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
