// Package host implements the commands of muster-host, the agent that runs as root on
// every machine in a fleet. In the initrd of an image it also acts as init.
//
// Decisions belong in package agent. This package must never execute shell commands
// received over its connection to the control plane, and must not import control plane,
// SQL or HTML code.
package host

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/proxy"
	"muster.internal/internal/sys/logrepeat"
)

// Exit statuses, in addition to 0 and those of a setup.
const (
	exitFailed         = 1
	exitUsage          = 2
	exitNotApproved    = 3 // register: the approval code was not approved in time
	exitIncomplete     = 4 // apply: a resource was kept as it is, or its state is unknown
	exitAlreadyRunning = 6 // run: another agent is using this state directory
	// exitRootReady is how "run --boot" tells PID 1 to switch to the node's root file system.
	exitRootReady exitStatus = 5
)

const usage = `usage: muster-host COMMAND [flags]

  profile    show the operating system and its tools
  inventory  show the hardware: firmware, NICs, disks
  survey     show the disks and their contents (read-only)
  version    show the version of this program
  register   enroll this machine with an approval code that an operator approves
  enroll     enroll this machine with an enrollment token
  run        run the agent (started by init or a service manager)
  ticket     verify a ticket presented to this machine
` + systemUsage + `
Run muster-host COMMAND -h for details.
`

// gcPercent is half of Go's default. With the default, the garbage from health probes alone keeps the heap
// of an idle agent at 4 MiB or more.
const gcPercent = 50

// Main runs muster-host with the arguments of the process, or as init if it is PID 1. It does not return.
func Main() {
	debug.SetGCPercent(gcPercent)
	if os.Getpid() == 1 || filepath.Base(os.Args[0]) == "init" {
		fatal(runInit())
	}
	if os.Getenv("PATH") == "" { // a script sent by the booter has only the variables that came with it
		os.Setenv("PATH", toolPath)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := runCommand(ctx, os.Args[1:], os.Stdin, os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// commands maps names to commands. Each parses its own flags and returns an error or an
// exit status.
var commands = map[string]func(ctx context.Context, e *env) error{
	"profile":   profileCommand,
	"inventory": inventoryCommand,
	"survey":    surveyCommand,
	"version":   versionCommand,
	"register":  registerCommand,
	"enroll":    enrollCommand,
	"run":       runAgent,
	"ticket":    checkTicket,
}

// An env holds a command's arguments, standard streams and machine.
type env struct {
	args     []string
	in       io.Reader
	out, err io.Writer
	machine  system
	output   string            // json or text
	repeats  logrepeat.Limiter // suppresses repeated messages in logLimited
	secrets  logstream.Masker  // of the declarations that this process has seen
	standing erasejob.Standing // whether the control plane still accepts this machine's credential
}

// An exitStatus is an error that only sets the exit status. Any message has already
// been printed.
type exitStatus int

func (s exitStatus) Error() string { return fmt.Sprintf("exit status %d", int(s)) }

// An exitError is an error to print, with a specific exit status.
type exitError struct {
	status int
	error
}

func (e exitError) Unwrap() error { return e.error }

func runCommand(ctx context.Context, args []string, in io.Reader, out, errOut io.Writer) int {
	return runCommandOn(ctx, newMachine, args, in, out, errOut)
}

// runCommandOn runs the command in args on the machine that openMachine returns, prints any error, and
// returns the exit status.
func runCommandOn(ctx context.Context, openMachine func(*slog.Logger) system, args []string, in io.Reader, out, errOut io.Writer) int {
	if len(args) == 0 || slices.Contains([]string{"help", "-h", "--help"}, args[0]) {
		fmt.Fprint(out, usage)
		return 0
	}
	command := commands[args[0]]
	if command == nil {
		command = systemCommands[args[0]]
	}
	if command == nil {
		fmt.Fprintf(errOut, "muster-host: unknown command %q%s; run `muster-host help` for a list\n", args[0], suggestCommand(args[0]))
		return exitUsage
	}
	e := &env{args: args[1:], in: in, out: out, err: errOut}
	options := &slog.HandlerOptions{Level: slog.LevelInfo, ReplaceAttr: e.maskAttribute}
	e.machine = openMachine(slog.New(logrepeat.NewHandler(slog.NewTextHandler(errOut, options))))
	err := command(ctx, e)
	var status exitStatus
	switch {
	case err == nil, errors.Is(err, flag.ErrHelp):
		return 0
	case errors.As(err, &status):
		return int(status)
	case errors.Is(err, agent.ErrNotApproved):
		fmt.Fprintf(errOut, "muster-host: %v\n", err)
		return exitNotApproved
	}
	fmt.Fprintf(e.err, "muster-host: %v\n", err)
	if exit, ok := errors.AsType[exitError](err); ok {
		return exit.status
	}
	return exitFailed
}

// suggestCommand returns the text that suggests a command for a mistyped input, or "". It looks for a
// command that begins with input, or with which input begins.
func suggestCommand(input string) string {
	for _, name := range append(slices.Sorted(maps.Keys(commands)), slices.Sorted(maps.Keys(systemCommands))...) {
		if strings.HasPrefix(name, input) || strings.HasPrefix(input, name) {
			return ": did you mean " + name + "?"
		}
	}
	return ""
}

// parseFlags parses the flags of a command that takes no arguments. define, which may be nil, adds flags
// other than --output.
func (e *env) parseFlags(name string, define func(*flag.FlagSet)) error {
	_, err := e.flagsAndArgs(name, "", 0, define)
	return err
}

// parseInterspersed parses flags that come before or after the arguments.
func parseInterspersed(f *flag.FlagSet, in []string) (args []string, err error) {
	for {
		if err := f.Parse(in); err != nil {
			return nil, err
		}
		if f.NArg() == 0 {
			return args, nil
		}
		args = append(args, f.Arg(0))
		in = f.Args()[1:]
	}
}

// flagsAndArgs parses the command line of the named command, and returns the positional arguments, whose
// number must equal count. argNames describes them in the error about a missing one. The function define, which
// may be nil, adds flags other than --output. If the command has a --state flag, the HTTP proxy setting is read
// from the directory that the flag names.
func (e *env) flagsAndArgs(name, argNames string, count int, define func(*flag.FlagSet)) ([]string, error) {
	f := flag.NewFlagSet("muster-host "+name, flag.ContinueOnError)
	f.SetOutput(e.err)
	f.StringVar(&e.output, "output", "text", "text or json")
	setUsage(name, f)
	if define != nil {
		define(f)
	}
	args, err := parseInterspersed(f, e.args)
	switch {
	case errors.Is(err, flag.ErrHelp):
		return nil, err
	case err != nil:
		return nil, exitStatus(exitUsage) // the flag package has printed the error
	case len(args) > count:
		fmt.Fprintf(e.err, "muster-host %s: unexpected argument %q\n", name, args[count])
		return nil, exitStatus(exitUsage)
	case len(args) < count:
		fmt.Fprintf(e.err, "muster-host %s: missing %s\n", name, argNames)
		return nil, exitStatus(exitUsage)
	case e.output != "text" && e.output != "json":
		fmt.Fprintf(e.err, "muster-host %s: --output must be text or json, not %q\n", name, e.output)
		return nil, exitStatus(exitUsage)
	}
	if state := f.Lookup("state"); state != nil {
		proxy.UseStateDir(state.Value.String())
	}
	return args, nil
}

// print writes v as JSON or, with --output text, calls the given function to write it.
func (e *env) print(v any, text func(io.Writer)) error {
	if e.output == "text" {
		text(e.out)
		return nil
	}
	b, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return err
	}
	_, err = e.out.Write(append(b, '\n'))
	return err
}

// logf prints a progress message.
func (e *env) logf(format string, args ...any) {
	fmt.Fprintln(e.out, "muster-host: "+e.secrets.Text(fmt.Sprintf(format, args...)))
}

// maskAttribute hides secrets in the message, the texts and the errors of a structured log record.
func (e *env) maskAttribute(_ []string, a slog.Attr) slog.Attr {
	switch value := a.Value.Any().(type) {
	case string:
		return slog.String(a.Key, e.secrets.Text(value))
	case error:
		return slog.String(a.Key, e.secrets.Text(value.Error()))
	}
	return a
}

// logLimited prints a message of the running agent. If the same text keeps recurring, it prints a count of
// the repetitions instead.
func (e *env) logLimited(text string) {
	summarize := func(omitted int) { e.logf("%s (repeated %s in the last minute)", text, api.Times(omitted)) }
	if e.repeats.Allow(text, "", summarize) {
		e.logf("%s", text)
	}
}

func fatal(err error) {
	fmt.Fprintf(os.Stderr, "muster-host: %v\n", err)
	os.Exit(exitFailed)
}

func versionCommand(_ context.Context, e *env) error {
	var dir string
	if err := e.parseFlags("version", func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
	}); err != nil {
		return err
	}
	rollback, _ := readRollback(dir) // the version is printed even if the record of a rollback is unreadable
	v := struct {
		api.Version
		Rollback *resource.AgentRollback `json:"agent_rollback,omitempty"`
	}{api.Version{Version: api.Build, Capability: api.Capability}, rollback}
	return e.print(v, func(w io.Writer) {
		fmt.Fprintf(w, "muster-host %s (capability %d)\n", api.Build, api.Capability)
		if rollback != nil {
			fmt.Fprintf(w, "warning: %s\n", rollback)
		}
	})
}
