package diskspace

import (
	"path/filepath"
	"strings"
	"sync"
)

var simulated sync.Map // maps a directory to the func() Usage that SimulateForTest was given

// SimulateForTest makes Measure call usage for dir and everything below it, until restore is called.
func SimulateForTest(dir string, usage func() Usage) (restore func()) {
	simulated.Store(dir, usage)
	return func() { simulated.Delete(dir) }
}

func findSimulated(dir string) (u Usage, found bool) {
	const separator = string(filepath.Separator)
	for root, usage := range simulated.Range {
		if strings.HasPrefix(dir+separator, root.(string)+separator) {
			u = usage.(func() Usage)()
			u.Dir = dir
			return u, true
		}
	}
	return u, false
}
