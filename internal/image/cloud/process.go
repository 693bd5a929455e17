package cloud

import (
	"cmp"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/image/limited"
	"muster.internal/internal/sys/diskspace"
)

// Everything that parses an image runs in a second process. That reads one job from its standard
// input, and writes messages to its standard output.
const (
	processVariable = "MUSTER_CONVERT_IMAGE"
	// TimeLimit is how long the conversion of an image may take.
	TimeLimit = 6 * time.Hour
	// probeTimeLimit is for reading the beginning of a file.
	probeTimeLimit = 5 * time.Minute
)

// A job has one field set.
type job struct {
	Probe    string // the file of which to find out whether it is a platform
	Platform *image.Platform
	Disk     *conversion
}

// A message reports progress if it has a Step, and otherwise the end of the job.
type message struct {
	Step        string
	Done, Total int64

	IsPlatform bool
	Failure    *failure
}

// A failure is an error of the second process.
type failure struct {
	Text        string
	NotPlatform bool
	NoRoom      *diskspace.ReserveError
}

func (f *failure) Error() string { return f.Text }

func (f *failure) Unwrap() error {
	switch {
	case f.NotPlatform:
		return image.ErrNotPlatform
	case f.NoRoom != nil:
		return f.NoRoom
	}
	return nil
}

func init() {
	if os.Getenv(processVariable) == "" {
		return
	}
	limited.Enter(TimeLimit)
	in, out := gob.NewDecoder(os.Stdin), gob.NewEncoder(os.Stdout)
	exitOnError := func(err error) {
		if err != nil {
			os.Exit(1)
		}
	}
	var j job
	exitOnError(in.Decode(&j))
	var result message
	var err error
	switch {
	case j.Disk != nil:
		j.Disk.Progress = func(step string, done, total int64) {
			exitOnError(out.Encode(message{Step: step, Done: done, Total: total}))
			// Waiting for the answer keeps a canceled import from being completed.
			exitOnError(in.Decode(new(bool)))
		}
		err = j.Disk.run(context.Background())
	case j.Platform != nil:
		_, err = image.ImportPlatform(*j.Platform)
	default:
		result.IsPlatform = image.IsPlatform(j.Probe)
	}
	if err != nil {
		result.Failure = &failure{Text: err.Error(), NotPlatform: errors.Is(err, image.ErrNotPlatform)}
		errors.As(err, &result.Failure.NoRoom)
	}
	exitOnError(out.Encode(result))
	os.Exit(0)
}

var errParserEnded = fmt.Errorf("its reader crashed or needed over %d MiB of memory, so it is damaged or of a form that muster "+
	"cannot read; download it again, or convert it to an uncompressed raw image", limited.Memory>>20)

// run carries out j in a second process. progress may be nil.
func (j job) run(ctx context.Context, limit time.Duration, progress func(step string, done, total int64)) (message, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("reading it took over %v, and was stopped", limit))
	defer cancel()
	c, err := limited.Command(ctx, processVariable, "1")
	if err != nil {
		return message{}, err
	}
	stdin, inErr := c.StdinPipe()
	stdout, outErr := c.StdoutPipe()
	if err = errors.Join(inErr, outErr); err == nil {
		err = c.Start()
	}
	if err != nil {
		return message{}, cmp.Or(context.Cause(ctx), fmt.Errorf("its reader did not start: %w", err))
	}
	defer func() { c.Process.Kill(); c.Wait() }() // its messages say how it ended
	result, err := j.exchange(ctx, stdin, stdout, progress)
	if err != nil {
		return result, cmp.Or(context.Cause(ctx), errParserEnded)
	}
	if result.Failure != nil {
		return result, result.Failure
	}
	return result, nil
}

// exchange sends j to the second process, and returns its last message.
func (j job) exchange(ctx context.Context, stdin io.Writer, stdout io.Reader, progress func(string, int64, int64)) (message, error) {
	in, out := gob.NewEncoder(stdin), gob.NewDecoder(stdout)
	if err := in.Encode(j); err != nil {
		return message{}, err
	}
	for {
		var m message
		if err := out.Decode(&m); err != nil {
			return m, err
		}
		if m.Step == "" {
			return m, nil
		}
		if progress != nil {
			progress(m.Step, m.Done, m.Total)
		}
		if err := ctx.Err(); err != nil {
			return m, err
		}
		if err := in.Encode(true); err != nil {
			return m, err
		}
	}
}

// sharedPath returns a path that means the same file to the second process, which /dev/stdin does not.
func sharedPath(name string) string {
	resolved, err := filepath.EvalSymlinks(name)
	if err != nil {
		return name // whoever opens it reports that
	}
	return resolved
}

// IsPlatform is image.IsPlatform in a second process.
func IsPlatform(ctx context.Context, name string) (bool, error) {
	result, err := job{Probe: sharedPath(name)}.run(ctx, probeTimeLimit, nil)
	if err != nil {
		return false, fmt.Errorf("cannot import %s: %w", name, err)
	}
	return result.IsPlatform, nil
}

// ImportPlatform is image.ImportPlatform in a second process.
func ImportPlatform(ctx context.Context, p image.Platform) (api.Image, error) {
	result, err := job{Platform: &p}.run(ctx, TimeLimit, nil)
	if result.Failure != nil {
		return api.Image{}, err // it names the file
	}
	if err != nil {
		return api.Image{}, fmt.Errorf("cannot import %s: %w", p.From, err)
	}
	i, _, err := image.ReadDir(p.Out)
	return i, err
}
