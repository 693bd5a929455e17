package cmdutil

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// An intFlag is a flag that takes a bounded integer.
type intFlag[T int | int64] struct {
	to       *T
	min, max T
}

// NumberVar defines an integer flag that accepts values from min to max.
func NumberVar[T int | int64](f *pflag.FlagSet, to *T, name string, value, min, max T, usage string) {
	*to = value
	f.Var(intFlag[T]{to, min, max}, name, usage)
}

// ParseInt parses a decimal integer from min to max.
func ParseInt(s string, min, max int64) (int64, error) {
	if v, err := strconv.ParseInt(s, 10, 64); err == nil && min <= v && v <= max {
		return v, nil
	}
	return 0, fmt.Errorf("%q is not an integer from %d to %d", s, min, max)
}

func (n intFlag[T]) Set(s string) error {
	v, err := ParseInt(s, int64(n.min), int64(n.max))
	*n.to = T(v)
	return err
}

func (n intFlag[T]) String() string { return fmt.Sprint(*n.to) }
func (n intFlag[T]) Type() string   { return "int" }

// A listFlag is a repeatable flag that takes comma-separated values. pflag's StringSlice drops an
// empty value, as in --flag a --flag "". A listFlag keeps that value, so that ValidateNonEmpty can
// reject it. Both embedded fields refer to the same StringSlice value.
type listFlag struct {
	pflag.Value
	pflag.SliceValue
}

// ListVar defines a repeatable flag that takes comma-separated values.
func ListVar(f *pflag.FlagSet, to *[]string, name, usage string) {
	f.StringSliceVar(to, name, nil, usage)
	flag := f.Lookup(name)
	flag.Value, flag.DefValue = listFlag{flag.Value, flag.Value.(pflag.SliceValue)}, ""
}

func (l listFlag) Set(s string) error {
	if s == "" {
		s = `""` // one empty field, in CSV
	}
	return l.Value.Set(s)
}

// A choiceFlag is a flag that takes one of a fixed set of values.
type choiceFlag[S ~string] struct {
	to      *S
	allowed []S
}

// ChoiceVar defines a flag that takes one of the allowed values, and adds those values to the flag's
// usage text and completion. value is the default, or empty if there is no default.
func ChoiceVar[S ~string](c *cobra.Command, to *S, name string, value S, usage string, allowed ...S) {
	*to = value
	c.Flags().Var(choiceFlag[S]{to, allowed}, name, usage+": "+JoinOr(allowed))
}

func (o choiceFlag[S]) Set(s string) (err error) {
	*o.to, err = parseChoice(s, o.allowed)
	return err
}

func (o choiceFlag[S]) String() string    { return string(*o.to) }
func (o choiceFlag[S]) Type() string      { return "string" }
func (o choiceFlag[S]) choices() []string { return api.Strings(o.allowed) }

// parseChoice returns s if it is one of the allowed values.
func parseChoice[S ~string](s string, allowed []S) (S, error) {
	// A type with a CheckChoice method can explain the likely mistakes better than a list of values does.
	if checked, ok := any(S(s)).(interface{ CheckChoice() error }); ok {
		return S(s), checked.CheckChoice()
	}
	if !slices.Contains(allowed, S(s)) {
		return "", fmt.Errorf("%.40q is not one of %s", s, api.JoinList(allowed))
	}
	return S(s), nil
}

// ChoiceArg returns the positional argument s if it is one of the allowed values. name is the
// argument's placeholder, for the usage error.
func ChoiceArg[S ~string](name, s string, allowed []S) (S, error) {
	if strings.TrimSpace(s) == "" { // ValidateNonEmpty reports this case.
		return "", nil
	}
	got, err := parseChoice(s, allowed)
	if err != nil {
		return "", Usagef("%s: %v", name, err)
	}
	return got, nil
}

// JoinOr formats values as "a, b or c".
func JoinOr[S ~string](values []S) string {
	all := api.Strings(values)
	if n := len(all); n > 1 {
		return strings.Join(all[:n-1], ", ") + " or " + all[n-1]
	}
	return strings.Join(all, "")
}

// MaxSeq is the largest audit sequence number or setup attempt number: the
// largest integer that JSON represents exactly.
const MaxSeq = 1<<53 - 1

// A DurationFlag is a flag that takes a duration and stores whole seconds, as the API
// does.
type DurationFlag int

// Set parses a duration of at least a second, such as 30m, 12h or 90d.
func (l *DurationFlag) Set(s string) error {
	d, err := parseDuration(s)
	*l = DurationFlag(d / time.Second)
	return err
}

func (l *DurationFlag) String() string {
	if *l == 0 {
		return "" // unset
	}
	return (time.Duration(*l) * time.Second).String()
}

// Type names the value in the help.
func (l *DurationFlag) Type() string { return "duration" }

// An OptionalDuration is a DurationFlag that also accepts 0.
type OptionalDuration struct{ DurationFlag }

// Set parses 0, or a duration of at least a second.
func (l *OptionalDuration) Set(s string) error {
	if s == "0" {
		l.DurationFlag = 0
		return nil
	}
	return l.DurationFlag.Set(s)
}

func (l *OptionalDuration) String() string { return cmp.Or(l.DurationFlag.String(), "0") }

// A boundedDuration is a DurationFlag with limits.
type boundedDuration struct {
	*DurationFlag
	min, max time.Duration
}

// DurationVar defines a duration flag that accepts values from min to max.
func DurationVar(f *pflag.FlagSet, to *DurationFlag, name string, min, max time.Duration, usage string) {
	f.Var(boundedDuration{to, min, max}, name, usage)
}

func (l boundedDuration) Set(s string) error {
	var got DurationFlag
	if err := got.Set(s); err != nil {
		return err
	}
	if d := time.Duration(got) * time.Second; d < l.min || d > l.max {
		return fmt.Errorf("%q is not between %s and %s", s, display.ShortDuration(l.min), display.ShortDuration(l.max))
	}
	*l.DurationFlag = got
	return nil
}

// parseDuration parses a flag's duration, such as 30m or 90d. It rejects durations under a second,
// which the API would truncate to 0, meaning no expiry.
func parseDuration(s string) (time.Duration, error) {
	d, err := api.ParseDuration(s)
	switch {
	case err != nil:
		return 0, err
	case d <= 0:
		return 0, fmt.Errorf("%q is not a duration such as 30m, 12h or 90d", s)
	case d < time.Second:
		return 0, fmt.Errorf("%q is shorter than a second", s)
	}
	return d, nil
}

// FlagError rewrites a flag parsing error so that it names the flag and the expected
// value.
func FlagError(c *cobra.Command, err error) error {
	// If the flag follows an unknown subcommand, let c.Args report the subcommand instead. The flag may be
	// valid for the command that the user meant.
	if args := c.Flags().Args(); IsGroup(c) && len(args) > 0 {
		return c.Args(c, args)
	}
	var e *pflag.InvalidValueError
	if !errors.As(err, &e) {
		return Usagef("%v", err)
	}
	reason := e.Unwrap()
	switch e.GetFlag().Value.Type() {
	case "bool":
		reason = fmt.Errorf("%q is not true or false", e.GetValue())
	case "float64":
		reason = fmt.Errorf("%q is not a number", e.GetValue())
	}
	return Usagef("--%s: %v", e.GetFlag().Name, reason)
}

// AllowEmpty marks flags that accept an empty value, which clears the setting.
func AllowEmpty(c *cobra.Command, flags ...string) {
	for _, name := range flags {
		Must(c.Flags().SetAnnotation(name, emptyClears, nil))
	}
}

// emptyClears is the annotation that AllowEmpty puts on a flag.
const emptyClears = "empty_clears"

// MaxArgLen is the maximum length of an argument or flag value. No path is longer, and
// a longer name would not fit in a URL.
const MaxArgLen = 4096

// ValidateNonEmpty rejects empty arguments and flag values, so that an unset variable
// in a script does not silently select the default. It also rejects overlong values,
// such as a file's content in place of its name, without echoing them.
func ValidateNonEmpty(c *cobra.Command, args []string) error {
	if c.DisableFlagParsing { // The completion command receives another command's arguments.
		return nil
	}
	blank := func(s string) bool { return strings.TrimSpace(s) == "" }
	if slices.ContainsFunc(args, blank) {
		return Usagef("%s: an argument is empty", c.CommandPath())
	}
	long := func(s string) bool { return len(s) > MaxArgLen }
	if slices.ContainsFunc(args, long) {
		return Usagef("%s: an argument is longer than %d bytes", c.CommandPath(), MaxArgLen)
	}
	var err error
	c.Flags().Visit(func(f *pflag.Flag) {
		values := []string{f.Value.String()}
		if list, ok := f.Value.(pflag.SliceValue); ok {
			values = list.GetSlice()
		}
		_, allowsEmpty := f.Annotations[emptyClears]
		isEmpty := len(values) == 0 || slices.ContainsFunc(values, blank)
		if isEmpty && !allowsEmpty {
			err = Usagef("--%s is empty: provide a value or omit the flag", f.Name)
		}
		if slices.ContainsFunc(values, long) {
			err = Usagef("--%s is longer than %d bytes", f.Name, MaxArgLen)
		}
	})
	return err
}

// These are the annotations in which FlagExcludes and FlagRequires store the names of the other flags.
const (
	excludedFlags = "excludes"
	requiredFlags = "requires"
)

// FlagExcludes makes it a usage error to give flag together with any flag in others.
func FlagExcludes(c *cobra.Command, flag string, others ...string) {
	Must(c.Flags().SetAnnotation(flag, excludedFlags, others))
}

// FlagRequires makes it a usage error to give flag without every flag in others.
func FlagRequires(c *cobra.Command, flag string, others ...string) {
	Must(c.Flags().SetAnnotation(flag, requiredFlags, others))
}

// validateFlagsAreUsed returns an error if a flag would have no effect, because of another flag or
// because it is given again with another value. commandLine is what c has already parsed.
func validateFlagsAreUsed(c *cobra.Command, commandLine []string) (err error) {
	if c.DisableFlagParsing {
		return nil
	}
	isOn := func(name string) bool {
		f := c.Flags().Lookup(name)
		if f == nil || !f.Changed {
			return false
		}
		return f.Value.Type() != "bool" || f.Value.String() == "true"
	}
	c.Flags().Visit(func(f *pflag.Flag) {
		for _, other := range f.Annotations[excludedFlags] {
			if isOn(f.Name) && isOn(other) {
				err = Usagef("--%s and --%s are mutually exclusive", f.Name, other)
			}
		}
		for _, other := range f.Annotations[requiredFlags] {
			if isOn(f.Name) && !isOn(other) {
				err = Usagef("--%s requires --%s", f.Name, other)
			}
		}
	})
	if err != nil {
		return err
	}

	// A flag keeps only its last value, so parse the command line again to see every occurrence.
	// ParseAll calls the function in place of setting the flag.
	seen := map[string]string{}
	parser := pflag.NewFlagSet("", pflag.ContinueOnError)
	parser.AddFlagSet(c.Flags())
	_ = parser.ParseAll(commandLine, func(f *pflag.Flag, value string) error {
		_, isList := f.Value.(pflag.SliceValue)
		isGlobal := c.Root().PersistentFlags().Lookup(f.Name) != nil
		if isList || isGlobal {
			return nil // A list takes many values, and a global flag may be repeated to override its value in a shell alias.
		}
		if previous, given := seen[f.Name]; given && previous != value {
			err = Usagef("--%s is given twice, with different values; give it once", f.Name)
		}
		seen[f.Name] = value
		return nil
	})
	return err
}
