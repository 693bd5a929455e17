package systemd

import (
	"fmt"
	"path"
)

// socketHolder returns the running service that a socket unit has passed its socket to. It returns nil if
// there is none, or if the unit is not a socket.
func (s *Driver) socketHolder(socket *unit) *unit {
	if path.Ext(socket.id) != ".socket" || len(socket.triggers) != 1 || socket.accepts {
		return nil
	}
	if u, _ := s.readUnit(socket.triggers[0]); u != nil && u.isRunning() {
		return u
	}
	return nil
}

// checkSocketsDeclared returns an error if stopping the running service u would not last, because a socket
// unit that the declaration does not mention starts u at the next connection. read returns a unit by name.
func (s *Driver) checkSocketsDeclared(u *unit, read func(name string) (*unit, error)) error {
	if !u.hasProcesses() {
		return nil
	}
	for _, name := range u.triggeredBy {
		if path.Ext(name) != ".socket" {
			continue
		}
		socket, err := read(name)
		if err != nil {
			return err
		}
		isListening := socket != nil && socket.isRunning()
		if isListening && s.declarationOf(socket) == nil {
			return fmt.Errorf("cannot keep %s stopped, because %s starts it at the next connection; "+
				`declare that socket before it, with "running": false and "enabled": false`, u.id, name)
		}
	}
	return nil
}
