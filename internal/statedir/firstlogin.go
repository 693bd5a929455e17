package statedir

import (
	"encoding/json"
	"fmt"
	"path/filepath"

	"muster.internal/internal/sys/regularfile"
)

// FirstOperator is the name of the administrator created on first start.
const FirstOperator = "admin"

// FirstLoginName names the file that exists in the state directory until the first operator's password is
// changed.
const FirstLoginName = "first-login"

// FirstLoginFile returns the path of the first-login file in the state directory dir.
// Only root and the user that runs musterd can read it.
func FirstLoginFile(dir string) string { return filepath.Join(dir, FirstLoginName) }

// A FirstLogin holds everything needed to log in as the first operator.
type FirstLogin struct {
	URL      string `json:"url"`
	Operator string `json:"operator"`
	Password string `json:"password"`
	CA       string `json:"ca"` // PEM
}

// ReadFirstLogin reads the first-login file in dir. It returns fs.ErrNotExist if the
// file was not yet created or has been deleted.
func ReadFirstLogin(dir string) (l FirstLogin, err error) {
	file := FirstLoginFile(dir)
	b, err := regularfile.Read(file) // root reads it, and the directory belongs to musterd's user
	if err != nil {
		return l, err
	}
	if err := json.Unmarshal(b, &l); err != nil {
		return l, fmt.Errorf("%s is damaged: %w; create a new password with \"musterd reset-password %s\"", file, err, FirstOperator)
	}
	return l, nil
}
