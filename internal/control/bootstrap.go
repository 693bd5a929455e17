package control

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/sys/atomicfile"
)

// FirstOperator is the name of the administrator created on first start.
const FirstOperator = "admin"

// firstLoginFile exists in the state directory until the first operator's password is
// changed.
const firstLoginFile = "first-login"

// FirstLoginFile returns the path of the first-login file in the state directory dir.
// Only root and the user that runs musterd can read it.
func FirstLoginFile(dir string) string { return filepath.Join(dir, firstLoginFile) }

// CheckSSHKeys returns the error with which the boot policy would refuse these public keys, or nil.
func CheckSSHKeys(keys ...string) error {
	_, err := netboot.CheckSSHKeys(keys)
	return err
}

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
	b, err := os.ReadFile(file)
	if err != nil {
		return l, err
	}
	if err := json.Unmarshal(b, &l); err != nil {
		return l, fmt.Errorf("%s is damaged: %w; create a new password with \"musterd reset-password %s\"", file, err, FirstOperator)
	}
	return l, nil
}

// createFirstOperator creates the first operator if there are none. The password goes
// only to the first-login file, because a service's output ends up in logs. The file is
// written first, so a crash cannot leave an operator whose password is unknown.
func (c *Control) createFirstOperator(ctx context.Context) error {
	ops, err := c.Auth.Operators(ctx)
	if err != nil || len(ops) > 0 {
		return err
	}
	password, err := auth.NewPassword()
	if err != nil {
		return err
	}
	if err := c.writeFirstLogin(password); err != nil {
		return err
	}
	made, err := c.Auth.CreateFirstOperator(ctx, c.Core.Now(), FirstOperator, password)
	if err == nil && !made { // another replica created the operator first
		return removeFirstLogin(c.cfg.Dir, FirstOperator)
	}
	if err == nil {
		c.cfg.Log.Info("created the first operator", "operator", FirstOperator, "password_in", FirstLoginFile(c.cfg.Dir))
	}
	return err
}

func (c *Control) writeFirstLogin(password string) error {
	b, err := json.MarshalIndent(FirstLogin{URL: c.Core.URL, Operator: FirstOperator, Password: password, CA: string(c.CA())}, "", "  ")
	if err != nil {
		return err
	}
	return atomicfile.Replace(FirstLoginFile(c.cfg.Dir), append(b, '\n'), 0o600)
}

// updateFirstLoginURL updates the first-login file if the control plane's URL has
// changed.
func (c *Control) updateFirstLoginURL() error {
	l, err := ReadFirstLogin(c.cfg.Dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil || l.URL == c.Core.URL {
		return err
	}
	return c.writeFirstLogin(l.Password)
}

// passwordChanged deletes the first-login file once its password is no longer valid. A
// leftover file is harmless, so a failure is only logged.
func (c Config) passwordChanged(operator string) {
	if err := removeFirstLogin(c.Dir, operator); err != nil {
		c.Log.Warn("cannot delete the obsolete first-login file", "error", err)
	}
}

func removeFirstLogin(dir, operator string) error {
	if operator != FirstOperator {
		return nil
	}
	err := os.Remove(FirstLoginFile(dir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
