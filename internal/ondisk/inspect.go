package ondisk

import (
	"errors"
	"io/fs"
	"os"
	"time"

	"muster.internal/internal/sys/stall"
)

// answerTimeout is how long Inspect waits for a disk. It allows for a sleeping hard disk to spin up.
const answerTimeout = 30 * time.Second

var errNoAnswer = errors.New("the disk does not answer")

// Inspect opens a device read-only, and returns what the given function reads from it.
//
// A read from a dying disk can block for good, and cannot be interrupted. So Inspect abandons the function
// after answerTimeout. Until that function has returned, Inspect fails at once for the same path. The kernel
// does not give that path to another disk meanwhile, because the device is open.
func Inspect[T any](path string, read func(*os.File) (T, error)) (T, error) {
	value, err := stall.Within(answerTimeout, "the disk "+path, func() (nothing T, _ error) {
		f, err := os.Open(path)
		if err != nil {
			return nothing, err
		}
		defer f.Close()
		return read(f)
	})
	if errors.Is(err, stall.ErrNoAnswer) {
		err = &fs.PathError{Op: "read", Path: path, Err: errNoAnswer}
	}
	return value, err
}

// CheckAnswers returns an error if a read of the device blocks. It leaves other errors to the reads that follow,
// which may cope with a bad sector.
func CheckAnswers(path string) error {
	_, err := Inspect(path, func(f *os.File) (int, error) { return f.Read(make([]byte, 1)) })
	if errors.Is(err, errNoAnswer) {
		return err
	}
	return nil
}
