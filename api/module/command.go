package module

import (
	"fmt"
	"slices"
	"strings"
)

// A Command is a program and its arguments, which may contain template variables. The agent
// runs the command as root, without a shell. Exit status 0 means that a check has passed or that a
// task, such as an evacuation, is complete. The agent runs a command repeatedly, so the command
// must be idempotent.
type Command []string

const (
	maxCommandArgs  = 64
	maxCommandBytes = 8 << 10
)

// Fill returns a copy of c with the template variables substituted. It returns an error for an
// unknown variable or invalid template syntax.
func (c Command) Fill(value Value) ([]string, error) {
	out := slices.Clone(c)
	for i := range out {
		var err error
		if out[i], err = fillText(out[i], value, false); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// Commands collects the commands from a module's Health and HandOver. A command that the module
// does not define is nil.
type Commands struct {
	Health, OKToStop, Warnings, Evacuate, Cancel, Forget Command
}

// Commands returns the commands of m, which may be nil.
func (m *Module) Commands() (c Commands) {
	if m != nil && m.Health != nil {
		c.Health, c.OKToStop, c.Warnings = m.Health.Command, m.Health.OKToStop, m.Health.Warnings
	}
	if m != nil && m.HandOver != nil {
		c.Evacuate, c.Cancel, c.Forget = m.HandOver.Evacuate, m.HandOver.Cancel, m.HandOver.Forget
	}
	return c
}

// commandFields has the path in a module file of each command, in the order of Commands.all.
var commandFields = []string{
	"health.command", "health.ok_to_stop", "health.warnings", "hand_over.evacuate", "hand_over.cancel", "hand_over.forget",
}

func (c Commands) all() []Command {
	return []Command{c.Health, c.OKToStop, c.Warnings, c.Evacuate, c.Cancel, c.Forget}
}

// HasCommands reports whether m, which may be nil, has any command.
func (m *Module) HasCommands() bool {
	c := m.Commands()
	return len(c.Health)+len(c.OKToStop)+len(c.Warnings)+len(c.Evacuate)+len(c.Cancel)+len(c.Forget) > 0
}

// Evacuates reports whether a placement of m, which may be nil, must be evacuated before it is removed.
func (m *Module) Evacuates() bool { return len(m.Commands().Evacuate) > 0 }

// HasMoveResources reports whether m, which may be nil, sets hand_over.leaving or hand_over.arriving.
// Those lists take the place of m.Resources while a running placement moves to another node.
func (m *Module) HasMoveResources() bool {
	if m == nil || m.HandOver == nil {
		return false
	}
	return m.HandOver.Leaving != nil || m.HandOver.Arriving != nil
}

// commandArgs returns the arguments of all commands, for finding the variables that they use.
func (m *Module) commandArgs() Command { return slices.Concat(m.Commands().all()...) }

func (m *Module) checkCommands(report reportFunc) {
	commands := m.Commands()
	for i, c := range commands.all() {
		if c == nil {
			continue
		}
		if err := c.check(m.sampleValues("sample-1", "1")); err != nil {
			report(commandFields[i], "%v", err)
		}
	}
	if commands.Cancel != nil && commands.Evacuate == nil {
		report("hand_over.cancel", "undoes an evacuation, so it requires hand_over.evacuate")
	}
	if commands.Evacuate != nil && m.Base {
		report("hand_over.evacuate", "a base module cannot hold data")
	}
	hasHandOverCommand := commands.Evacuate != nil || commands.Cancel != nil || commands.Forget != nil
	if m.HandOver != nil && !m.HasMoveResources() && !hasHandOverCommand {
		report("hand_over", "must have evacuate, forget, or leaving and arriving")
	}
}

// check returns the first problem of c. sample supplies a value for each valid template variable.
func (c Command) check(sample Value) error {
	text := strings.Join(c, "")
	switch {
	case len(c) == 0 || c[0] == "":
		return fmt.Errorf("must be a list that starts with a program, such as [/usr/local/bin/check, --quick]")
	case len(c) > maxCommandArgs || len(text) > maxCommandBytes:
		return fmt.Errorf("must have at most %d arguments and %d KiB; put a longer script in a file", maxCommandArgs, maxCommandBytes>>10)
	case strings.ContainsRune(text, 0):
		return fmt.Errorf("must not contain a NUL character")
	case strings.Contains(text, "{{ secret_") || strings.Contains(text, "{{secret_"):
		return fmt.Errorf("must not contain a secret, which would be visible in the process list; write it to a file")
	}
	filled, err := c.Fill(sample)
	if err != nil {
		return err
	}
	if program := filled[0]; !strings.HasPrefix(program, "/") && strings.ContainsAny(program, "/ ") {
		return fmt.Errorf("%q must be an absolute path or the name of a program; no shell is used, so list each argument separately", c[0])
	}
	return nil
}
