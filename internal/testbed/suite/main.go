//go:build linux

// Command suite runs the full test suite in parts, and remembers which of them have passed.
// Start it with scripts/suite, which sets its directory and environment.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"
)

const usage = `Runs the full test suite, in parts. Most parts need root.

  scripts/suite list            each part, with its result and duration
  scripts/suite tests           each system test and soak, with its part and package
  scripts/suite resume          run the parts that have no current pass, except soaks and fuzzing
  scripts/suite run PART...     run these parts; a PART may be a pattern, such as 'vm-*'
  scripts/suite test REGEXP     run the matching system tests and soaks, and record nothing
  scripts/suite short TEST...   run these system tests in their short form, as CI does

A part fails if a test fails or is skipped, or if none runs. A result is current until a file
that the part uses changes. Results and logs are kept in .git/suite, which all worktrees share.
`

var errUsage = errors.New("unknown command")

func main() {
	interruptions := []os.Signal{syscall.SIGINT, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) { // under nohup, SIGHUP is ignored and must stay so
		interruptions = append(interruptions, syscall.SIGHUP)
	}
	ctx, stop := signal.NotifyContext(context.Background(), interruptions...)
	err := run(ctx, os.Args[1:])
	stop()
	if errors.Is(err, errUsage) {
		fmt.Fprint(os.Stderr, usage)
		os.Exit(2)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "scripts/suite:", err)
		os.Exit(1)
	}
}

// A suite holds the state of the working tree when the command started.
type suite struct {
	tree    *tree
	tests   []test
	parts   []part
	records records
}

func run(ctx context.Context, args []string) error {
	if len(args) == 0 {
		return errUsage
	}
	s, err := openSuite()
	if err != nil {
		return err
	}
	switch command, args := args[0], args[1:]; {
	case command == "list" && len(args) == 0:
		return s.list()
	case command == "tests" && len(args) == 0:
		for _, t := range s.tests {
			fmt.Println(t.part, "./"+t.dir, t.name)
		}
		return nil
	case command == "resume" && len(args) == 0:
		return s.resume(ctx)
	case command == "run" && len(args) > 0:
		return s.runMatchingParts(ctx, args)
	case command == "test" && len(args) == 1:
		return s.runMatchingTests(ctx, args[0])
	case command == "short" && len(args) > 0:
		return s.runShort(ctx, args)
	}
	return errUsage
}

func openSuite() (*suite, error) {
	tree, err := readTree()
	if err != nil {
		return nil, err
	}
	tests, err := findTests(tree)
	if err != nil {
		return nil, err
	}
	records, err := openRecords()
	if err != nil {
		return nil, err
	}
	return &suite{tree, tests, listParts(tree, tests), records}, nil
}

// list prints each part's status and duration, and estimates how long the whole suite takes.
func (s *suite) list() error {
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "PART\tRESULT\tDURATION\tRUNS")
	var total, passed, untimed int
	var alone, together time.Duration
	for _, p := range s.parts {
		history := s.records.history(p)
		status, took := history.status(s.tree, p), history.duration()
		shown := "-"
		if took > 0 {
			shown = took.Round(time.Second).String()
		}
		runs := "beside others"
		switch {
		case p.isRandomized():
			runs = "in make soak"
		case p.alone:
			runs = "alone"
			alone += took
		default:
			together += took
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\n", p.name, status, shown, runs)
		if p.isRandomized() {
			continue
		}
		total++
		if status == statusPassed {
			passed++
		}
		if took == 0 {
			untimed++
		}
	}
	fmt.Fprintf(table, "\n%d of %d parts have passed on these files.\n", passed, total)
	fmt.Fprintf(table, "The durations add up to %v, or about %v with three parts at once.\n",
		(alone + together).Round(time.Second), (alone + together/workers).Round(time.Second))
	if untimed > 0 {
		fmt.Fprintf(table, "That leaves out %d parts that have no duration yet.\n", untimed)
	}
	return table.Flush()
}

// resume runs the parts that have not passed on the current files, except soak tests and fuzzing.
func (s *suite) resume(ctx context.Context) error {
	all := slices.DeleteFunc(slices.Clone(s.parts), part.isRandomized)
	var due []part
	for _, p := range all {
		if s.records.history(p).status(s.tree, p) != statusPassed {
			due = append(due, p)
		}
	}
	fmt.Printf("%d of %d parts have passed on these files\n", len(all)-len(due), len(all))
	return s.runParts(ctx, due)
}

func (s *suite) runMatchingParts(ctx context.Context, patterns []string) error {
	wanted := map[string]bool{}
	for _, pattern := range patterns {
		found := false
		for _, p := range s.parts {
			if matches, _ := path.Match(pattern, p.name); matches { // an invalid pattern matches nothing
				wanted[p.name], found = true, true
			}
		}
		if !found {
			return fmt.Errorf("no part matches %s; see scripts/suite list", pattern)
		}
	}
	return s.runParts(ctx, slices.DeleteFunc(slices.Clone(s.parts), func(p part) bool { return !wanted[p.name] }))
}

// runMatchingTests runs the system tests and soak tests that match a pattern as for go test -run. It
// records no results, and stops at the first part that fails.
func (s *suite) runMatchingTests(ctx context.Context, pattern string) error {
	// The pattern's first element selects top-level tests, and the rest selects their subtests.
	top, _, _ := strings.Cut(pattern, "/")
	subtests := strings.TrimPrefix(pattern, top)
	names, err := regexp.Compile(top)
	if err != nil {
		return err
	}
	parts := groupTests(slices.DeleteFunc(slices.Clone(s.tests), func(t test) bool { return !names.MatchString(t.name) }))
	if len(parts) == 0 {
		return fmt.Errorf("no test matches %s; see scripts/suite tests", pattern)
	}
	if err := installPackages(ctx, parts); err != nil {
		return err
	}
	for _, p := range parts {
		if err := systemTests(p.name, p.tests, subtests, 1).run(ctx, s.records.log("test"), true); err != nil {
			return err
		}
	}
	return nil
}

func (s *suite) runShort(ctx context.Context, names []string) error {
	for _, name := range names {
		if !slices.ContainsFunc(s.tests, func(t test) bool { return t.name == name }) {
			return fmt.Errorf("%s is not a system test; see scripts/suite tests", name)
		}
	}
	tests := slices.DeleteFunc(slices.Clone(s.tests), func(t test) bool { return !slices.Contains(names, t.name) })
	return systemTests("short", tests, "", cores).run(ctx, s.records.log("short"), true)
}
