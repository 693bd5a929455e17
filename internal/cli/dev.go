package cli

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"muster.internal/internal/sim/dev"
)

func (a *app) devCmd() *cobra.Command {
	var cfg dev.Config
	var verbose bool
	c := &cobra.Command{
		Use:   "dev",
		Short: "Run a simulated fleet locally, without root or hardware",
		Long: `Run a control plane, a booter and simulated machines in one process, without root.
They use the real protocols: relayed DHCP, TFTP, HTTP, the boot bus and the API over
TLS. The machines boot with empty disks, register and wait for your approval.

To use the web console, open the link that this command prints. It signs you in once;
after that, sign in as admin with the password in DIR/admin.password. To use the CLI,
run this in another shell:

  . DIR/dev.env
  muster registration ls
  muster registration approve-setup SIM00001

With --demo, the fleet is already in use: three racks with 18 nodes, four modules,
three machines that await approval, and one unhealthy replica to diagnose.

Simulated nodes apply their declarations, and placements become healthy immediately,
so you can try modules, plans and removals. To make a module version fail, set the path
of its health check to /missing. To try disk adoption, keep a disk out of the pool with
approve-setup --exclude.

State is stored in DIR and restored on the next run. Delete DIR to start over.`,
		Example: `  muster dev
  muster dev --demo
  muster dev --machines 30 --dir ./big --auto`,
		Args: exactArgs(),
		RunE: func(c *cobra.Command, _ []string) error {
			if cfg.Demo && c.Flags().Changed("machines") {
				return usagef("--demo has its own machines; omit --machines")
			}
			return a.runDev(c, cfg, verbose)
		},
	}
	f := c.Flags()
	numberVar(f, &cfg.Machines, "machines", 4, 0, 4000, "number of simulated machines, at most 4000")
	f.StringVar(&cfg.API, "api", "", "listen address of the control plane (default: the previous one, initially 127.0.0.1:8443)")
	f.StringVar(&cfg.Dir, "dir", "muster-dev", "state directory")
	f.BoolVar(&cfg.Demo, "demo", false, "start with racks of nodes, running modules and a problem to diagnose")
	f.BoolVar(&cfg.Auto, "auto", false, "approve every setup automatically")
	f.Float64Var(&cfg.Speed, "speed", 1, "speed up simulated firmware delays by this factor")
	f.BoolVarP(&verbose, "verbose", "v", false, "enable debug logging for the control plane and booter")
	return c
}

func (a *app) runDev(c *cobra.Command, cfg dev.Config, verbose bool) error {
	cfg.Dir = a.abs(cfg.Dir)
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return err
	}
	logFile, err := os.OpenFile(filepath.Join(cfg.Dir, "muster.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer logFile.Close()
	level := slog.LevelInfo
	if verbose {
		level = slog.LevelDebug
	}
	cfg.Linked = true
	cfg.Log = slog.New(slog.NewTextHandler(logFile, &slog.HandlerOptions{Level: level}))
	screen := a.newDevScreen()
	cfg.OnEvent = screen.Print
	d, err := dev.Open(c.Context(), cfg)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return &hintError{err: err, hint: "the address is in use: stop the other control plane, or choose another address with --api"}
	case errors.Is(err, dev.ErrOtherFleet):
		return &hintError{err: err, hint: "use --demo only if the directory was created with it; to start over, delete the directory or choose another with --dir"}
	case err != nil:
		return &hintError{err: err, hint: "see the log: " + logFile.Name()}
	}
	signInURL, err := d.OpenConsole(c.Context())
	if err != nil {
		return errors.Join(err, d.Close())
	}
	printLine := func(format string, args ...any) {
		screen.Print(dev.Event{At: a.now(), Stage: dev.StageControl, Text: fmt.Sprintf(format, args...)})
	}
	printLine("control plane at %s, logging to %s", d.URL(), logFile.Name())
	printLine("web console: %s", signInURL)
	printLine("that link signs you in once; later, sign in as admin with the password in %s", filepath.Join(cfg.Dir, "admin.password"))
	printLine("in another shell: . %s && muster registration ls", d.Env())
	screen.Footer = fmt.Sprintf("console: %s\nin another shell: . %s, then muster status; Ctrl-C stops", signInURL, filepath.Join(cfg.Dir, "dev.env"))
	err = d.Run(c.Context())
	if err == nil && c.Context().Err() != nil {
		fleet := fmt.Sprint("--machines ", cfg.Machines)
		if cfg.Demo {
			fleet = "--demo"
		}
		fmt.Fprintf(a.stderr, "stopped; state is saved in %s; to resume: muster dev %s --dir %[1]s\n", cfg.Dir, fleet)
		return nil
	}
	return err
}

// newDevScreen returns the display for "muster dev": interactive on a terminal, plain
// lines otherwise.
func (a *app) newDevScreen() *dev.Screen {
	s := &dev.Screen{W: a.stdout, Color: a.color}
	if f, ok := a.stdout.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		s.Terminal = true
		s.Rows = 12
		if width, height, err := term.GetSize(int(f.Fd())); err == nil {
			s.Columns, s.Rows = width, height/2
		}
	}
	return s
}
