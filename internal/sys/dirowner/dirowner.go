// Package dirowner protects root from the directories of other accounts. Whoever controls a directory can put
// links in it, and so make root read or overwrite any file. A program either refuses such a directory (Check), or
// uses it with no more rights than its owner has (As). Nothing here affects an account other than root.
package dirowner

import (
	"io/fs"
	"os"
)

// MkdirAll is like os.MkdirAll, but returns the error of Check.
func MkdirAll(dir string, mode fs.FileMode) error {
	if err := Check(dir); err != nil {
		return err
	}
	if err := os.MkdirAll(dir, mode); err != nil {
		return err
	}
	return Check(dir) // in a directory such as /tmp, another account may have been faster
}
