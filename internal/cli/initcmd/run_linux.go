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

// workDir holds temporary files, and is deleted when "muster init" succeeds. After an interruption, the
// next run reuses the files in downloadsDir, and overwrites the Debian image that was built in imageDir.
const (
	workDir      = "/var/cache/muster-init"
	imageDir     = workDir + "/image"
	downloadsDir = workDir + "/downloads"
)

// A setup holds the state of "muster init" while it makes and carries out one plan for this server.
type setup struct {
	app   *cmdutil.App
	opts  options
	facts facts
	plan

	firewallWarning string
	replaceKeys     bool // an existing booter's keys are revoked or missing
}

// A step is one numbered action of the plan. Its do function performs the action, and checks that
// it has worked before returning.
type step struct {
	title string
	do    func(context.Context) error
	// offlineFlag is set for a step that downloads from a Debian mirror. It names the command-line flag,
	// such as "--image DIR", with which the user can supply local files instead.
	offlineFlag string
}

// run carries out "muster init". It locks configDir, so that only one run changes the server at a time.
func run(a *cmdutil.App, c *cobra.Command, o options) error {
	if err := checkServer(a); err != nil {
		return err
	}
	// A dry run takes no lock. It changes nothing, and must work even before muster's installation
	// package has created configDir.
	if !a.Flags.DryRun {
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
		s := &setup{app: a, opts: o}
		if err := s.planAndApply(c); err != nil {
			return err
		}
		if s.partial {
			// That plan only started or moved musterd. The remaining steps depend on the boot policy, which can
			// be read now, so make another plan.
			o = s.opts
			if s.move.isNeeded() {
				o.lost = s.move.from
			}
			continue
		}
		if err := os.RemoveAll(workDir); err != nil {
			return err
		}
		if s.firewallWarning != "" { // repeat the warning, because the plan has scrolled out of sight
			a.Warn(a.Stderr, "%s", s.firewallWarning)
		}
		if len(o.lost) > 0 {
			s.printAdvice(moveAdvice(o.lost[0], controlURL(s.facts.files[controlEnv]), s.address, s.facts.device))
		}
		s.printAdvice(s.nicAdvice)
		return s.printResult()
	}
}

// planAndApply observes the server, makes and checks a plan, asks for confirmation, and runs the plan's steps.
func (s *setup) planAndApply(c *cobra.Command) (err error) {
	ctx, a := c.Context(), s.app
	if s.facts, err = observe(ctx, a, &s.opts); err != nil {
		return err
	}
	if s.plan, err = decide(s.opts, s.facts); err != nil {
		return err
	}
	if err := s.checkInputs(); err != nil {
		return err
	}
	if s.addBooter && !s.facts.noCarrier {
		// Looking for other DHCP servers takes seconds, so it comes after the checks that catch mistakes in
		// the flags. The result can change whether the booter assigns addresses or acts as a DHCP
		// proxy, so make the plan again.
		if err := s.facts.readOffers(ctx, a, s.opts); err != nil {
			return err
		}
		if s.plan, err = decide(s.opts, s.facts); err != nil {
			return err
		}
	}
	if err := s.checkPorts(ctx); err != nil {
		return err
	}
	if err := s.checkSpace(); err != nil {
		return err
	}
	if !s.partial {
		s.firewallWarning = readFirewall(ctx).warning(s.traffic(s.opts, s.facts))
	}
	if s.firewallWarning != "" {
		s.warn("%s", s.firewallWarning)
	}
	s.replaceKeys = s.hasLostKeys(ctx)
	if s.replaceKeys {
		s.warnOfLostNetworks(s.opts)
	}

	steps := s.steps()
	show := func(w io.Writer) { s.printPlan(w, steps) }
	if !a.Flags.DryRun { // in a dry run, ConfirmChange shows the plan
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

// explainFailure wraps the error of a failed step with the step's title and a remedy.
func (s *setup) explainFailure(failed step, err error) error {
	err = fmt.Errorf("cannot %s: %w", failed.title, err)
	const repeat = "repeat this command to continue from here"
	unreachable := errors.As(err, new(*client.Unreachable))
	switch {
	case cmdutil.HasHint(err):
		return err
	case unreachable && s.opts.token != nil:
		return cmdutil.WithHint(err, "check that this server can reach "+s.opts.token.URL+
			", and that no_proxy lists it if https_proxy is set; then "+repeat)
	case unreachable:
		return cmdutil.WithHint(err, localControlHint+"; then "+repeat)
	case failed.offlineFlag != "":
		return cmdutil.WithHint(err, repeat+"; if this server cannot reach a Debian mirror, add "+failed.offlineFlag)
	}
	return cmdutil.WithHint(err, repeat)
}

// steps returns the steps that the plan needs, in order.
func (s *setup) steps() (steps []step) {
	add := func(needed bool, st step) {
		if needed {
			steps = append(steps, st)
		}
	}
	add(s.startControl, step{title: "start musterd", do: s.runControl})
	steps = append(steps, s.moveSteps()...)
	add(s.addNetwork, step{title: "add the network to the boot policy", do: s.setNetwork})
	steps = append(steps, s.renumberSteps()...)
	add(s.buildsImage(), step{"build a Debian image, which takes a few minutes", s.buildImage, "--image DIR"})
	add(s.addImage, step{title: "upload the image, and select it for new machines", do: s.setImage})
	add(s.addLoaders && s.opts.loaders == "", step{"download iPXE and the signed boot loaders", s.fetchLoaders, "--loaders DIR"})
	add(s.addLoaders && s.opts.loaders != "", step{title: "copy the boot loaders to " + loadersDir, do: s.copyLoaders})
	add(s.addBooter, step{title: "create the booter's keys and " + s.booter.env, do: s.configureBooter})
	add(s.replaceKeys, step{title: "replace the booter's keys, which are revoked or missing", do: s.configureBooter})
	add(s.opts.iface != "" && !s.partial, step{title: "start and check " + s.booter.name, do: s.runBooter})
	return steps
}

func (s *setup) buildsImage() bool { return s.addImage && s.opts.image == "" }

func (s *setup) printPlan(w io.Writer, steps []step) {
	var fields []any
	switch {
	case s.opts.token != nil:
		fields = append(fields, "control plane", s.opts.token.URL)
	case s.move.isNeeded():
		fields = append(fields, "control plane", fmt.Sprintf("at %s, because this server no longer has %s", s.move.to, s.move.from[0]))
	case s.controlEnv != "":
		address := flagValue(strings.Fields(envVariable(s.controlEnv, controlFlags)), "--name")
		database := "SQLite"
		if envVariable(s.controlEnv, controlStore) != "" {
			database = "PostgreSQL"
		}
		fields = append(fields, "control plane", "https://"+net.JoinHostPort(address, "8443")+", with "+database)
	default:
		fields = append(fields, "control plane", "as set up in "+controlEnv)
	}
	switch n := s.network; {
	case s.opts.token != nil:
		// The range, the gateway and the resolvers are in the boot policy, which a join token cannot read.
		role := "the booter assigns addresses"
		if s.proxy {
			role = "proxy; your DHCP server assigns addresses"
		}
		fields = append(fields, "boot network", n.Prefix+" on "+s.opts.iface, "DHCP", role)
	case s.opts.iface != "" && !s.partial:
		role := "the booter assigns " + n.Start + " to " + n.End + ", which nothing else may use"
		if s.proxy {
			role = "proxy; your DHCP server assigns " + n.Start + " to " + n.End
		}
		fields = append(fields, "boot network", n.Prefix+" on "+s.opts.iface, "DHCP", role,
			"gateway", cmp.Or(n.Gateway, none), "resolvers", cmp.Or(strings.Join(n.Resolvers, " "), none))
	}
	for _, key := range s.sshKeys {
		fingerprint, comment := api.DescribeSSHKey(key)
		fields = append(fields, "root's SSH key", strings.TrimSpace(fingerprint+" "+display.Clean(comment)))
	}
	s.app.PrintFields(w, fields...)
	fmt.Fprintln(w)
	for i, step := range steps {
		fmt.Fprintf(w, "%d. %s\n", i+1, step.title)
	}
	if len(steps) == 0 {
		fmt.Fprintln(w, "there is nothing left to do")
	}
	if s.partial {
		fmt.Fprintln(w, "the rest of the plan depends on the boot policy, and is shown once musterd answers")
	}
	for _, warning := range s.warnings {
		s.app.Warn(w, "%s", warning)
	}
}

// runControl starts musterd, and checks that it is ready. On a new server it does so by having
// muster-host apply s.bundle, the resources of a fleet's first node. The bundle also installs PostgreSQL
// if that was chosen as the database.
func (s *setup) runControl(ctx context.Context) error {
	if s.controlEnv != "" {
		if err := atomicfile.Replace(controlEnv, []byte(s.controlEnv), 0o640); err != nil {
			return err
		}
	}
	command := []string{"systemctl", "enable", "--now", "musterd"}
	if s.bundle != "" {
		command = []string{"muster-host", "reconcile", "--bundle", s.bundle}
	} else if envVariable(s.facts.files[controlEnv], controlStore) == localPostgreSQL {
		// The order matters. systemctl queues the start jobs in the given order, and musterd waits for
		// PostgreSQL only if the job for PostgreSQL is already queued.
		command = []string{"systemctl", "enable", "--now", "postgresql", "musterd"}
	}
	if err := execute(ctx, command[0], command[1:]...); err != nil {
		return withLog(ctx, err, "musterd") // only the log says why it failed, such as a database that refuses it
	}
	if !isRunning(ctx, "musterd") {
		return notRunning(ctx, "musterd")
	}
	if s.partial {
		return nil // the next plan connects, once it has checked musterd's address
	}
	if err := checkLocal(s.app, s.opts); err != nil {
		return err
	}
	f, err := s.app.Connect(ctx)
	if err != nil {
		return err
	}
	return f.Ready(ctx)
}

// editPolicy applies edit to the boot policy, and saves the policy if edit reports a change. It reads the
// policy again first, because someone may have changed it since the plan was made.
func (s *setup) editPolicy(ctx context.Context, edit func(cmdutil.Fleet, *api.BootPolicy) (changed bool, err error)) error {
	f, err := s.app.Connect(ctx)
	if err != nil {
		return err
	}
	return cmdutil.ErrorOf(bootcmd.EditPolicy(ctx, f, func(p *api.BootPolicy) (bool, error) { return edit(f, p) }))
}

func (s *setup) setNetwork(ctx context.Context) error {
	return s.editPolicy(ctx, func(_ cmdutil.Fleet, p *api.BootPolicy) (_ bool, err error) {
		before := len(p.Networks)
		if *p, err = withNetwork(*p, s.network, s.sshKeys); err != nil {
			return false, err
		}
		if len(p.Networks) == before {
			fmt.Fprintln(s.app.Stderr, "the boot policy has this network already, and keeps its settings")
		}
		return len(p.Networks) > before, nil
	})
}

func (s *setup) buildImage(ctx context.Context) error {
	return cmdutil.ErrorOf(image.Build(ctx, image.Options{
		Out: imageDir, Cache: downloadsDir, Arches: []string{runtime.GOARCH}, Kernel: "generic", ZFS: "none", Progress: s.app.Stderr,
	}))
}

// setImage uploads the image, and makes it the boot policy's enrollment image unless the policy has one.
func (s *setup) setImage(ctx context.Context) error {
	return s.editPolicy(ctx, func(f cmdutil.Fleet, p *api.BootPolicy) (bool, error) {
		if p.EnrollmentImage != nil {
			fmt.Fprintln(s.app.Stderr, "the boot policy has an image already, and keeps it")
			return false, nil
		}
		i, err := imagecmd.UploadFiles(ctx, s.app, f, s.app.Abs(cmp.Or(s.opts.image, imageDir)))
		if err != nil {
			return false, err
		}
		_, err = f.AddImage(ctx, i, false)
		if api.IsCode(err, api.CodeConflict) {
			err = cmdutil.WithHint(err, "to use the stored image, run muster boot policy set --enrollment-image "+
				i.Name+", and then muster init again")
		}
		if err != nil {
			return false, err
		}
		p.EnrollmentImage = &api.ImageRef{Name: i.Name}
		return true, nil
	})
}

func (s *setup) printResult() error {
	if s.opts.token != nil {
		return s.app.PrintResultf(map[string]string{"url": s.opts.token.URL}, "the booter runs, and starts again after a reboot")
	}
	c, err := s.app.ResolveConnection()
	if err != nil {
		return err
	}
	signIn, file := "with your name and password", statedir.FirstLoginFile(controlDir)
	if _, err := os.Stat(file); err == nil {
		signIn = "as " + statedir.FirstOperator + ", with the password in " + file
	}
	sudo := ""
	if os.Getenv("SUDO_USER") != "" { // only root can use the initial login, so the suggested commands need sudo too
		sudo = "sudo "
	}
	next := "power on a machine, find it with %[1]smuster machine ls, and run: %[1]smuster machine approve SERIAL --wait"
	if s.opts.iface == "" && s.facts.isNode {
		next = "add network boot, if you need it, with: %[1]smuster init INTERFACE"
	} else if s.opts.iface == "" {
		next = "make this server a node with: %[1]smuster auth token issue | %[1]smuster-host enroll --token -"
	}
	return s.app.PrintResult(map[string]string{"url": c.URL}, func(w io.Writer) {
		fmt.Fprintln(w, "\nmuster is running, and starts again after a reboot")
		s.app.PrintFields(w, "console", c.URL, "sign in", signIn, "next", fmt.Sprintf(next, sudo))
	})
}

// execute runs a program, whose output is shown only if it fails.
func execute(ctx context.Context, program string, args ...string) error {
	if out, err := exec.CommandContext(ctx, program, args...).CombinedOutput(); err != nil {
		return cmp.Or(ctx.Err(), fmt.Errorf("%s %s: %w\n%s", program, strings.Join(args, " "), err, strings.TrimSpace(string(out))))
	}
	return nil
}

// notRunning returns the error for a unit that has stopped, with the last lines of its log.
func notRunning(ctx context.Context, unit string) error {
	return withLog(ctx, fmt.Errorf("%s does not stay running", unit), unit)
}

// withLog adds the last lines of a unit's log to err, if there are any.
func withLog(ctx context.Context, err error, unit string) error {
	log, _ := exec.CommandContext(ctx, "journalctl", "--quiet", "--output=cat", "--lines=8", "--unit", unit).Output()
	if len(log) == 0 {
		return err
	}
	return fmt.Errorf("%w\nthe log of %s ends with:\n%s", err, unit, strings.TrimSpace(string(log)))
}
