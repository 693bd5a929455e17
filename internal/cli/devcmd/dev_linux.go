package devcmd

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/sim/dev"
)

func runDev(a *cmdutil.App, c *cobra.Command, o devOptions, verbose bool) error {
	cfg := dev.Config{Machines: o.Machines, API: o.API, Dir: a.Abs(o.Dir), Demo: o.Demo, Auto: o.Auto, Speed: o.Speed, SecureBoot: o.SecureBoot}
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
	screen := newDevScreen(a)
	cfg.OnEvent = screen.Print
	d, err := dev.Open(c.Context(), cfg)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return cmdutil.WithHint(err, "the address is in use: stop the other control plane, or choose another address with --api")
	case errors.Is(err, dev.ErrOtherFleet):
		return cmdutil.WithHint(err, "use --demo only if the directory was created with it; to start over, delete the directory or choose another with --dir")
	case err != nil:
		return cmdutil.WithHint(err, "see the log: "+logFile.Name())
	}
	signInURL, err := d.OpenConsole(c.Context())
	if err != nil {
		return errors.Join(err, d.Close())
	}
	printLine := func(format string, args ...any) {
		screen.Print(dev.Event{At: a.Now(), Stage: dev.StageControl, Text: fmt.Sprintf(format, args...)})
	}
	printLine("control plane at %s, logging to %s", d.URL(), logFile.Name())
	printLine("web console: %s", signInURL)
	printLine("that link signs you in once; later, sign in as admin with the password in %s", filepath.Join(cfg.Dir, "admin.password"))
	printLine("in another shell: . %s && muster machine ls", d.Env())
	screen.Footer = fmt.Sprintf("console: %s\nin another shell: . %s, then muster status; Ctrl-C stops", signInURL, filepath.Join(cfg.Dir, "dev.env"))
	err = d.Run(c.Context())
	if err == nil && c.Context().Err() != nil {
		fleet := fmt.Sprint("--machines ", cfg.Machines)
		if cfg.Demo {
			fleet = "--demo"
		}
		fmt.Fprintf(a.Stderr, "stopped; state is saved in %s; to resume: muster dev %s --dir %[1]s\n", cfg.Dir, fleet)
		return nil
	}
	return err
}

// newDevScreen returns the display for "muster dev": interactive on a terminal, plain
// lines otherwise.
func newDevScreen(a *cmdutil.App) *dev.Screen {
	s := &dev.Screen{W: a.Stdout, Color: a.Color}
	if f, ok := a.Stdout.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		s.Terminal = true
		s.Rows = 12
		if width, height, err := term.GetSize(int(f.Fd())); err == nil {
			s.Columns, s.Rows = width, height/2
		}
	}
	return s
}
