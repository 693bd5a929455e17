package busclient

import (
	"errors"
	"fmt"
	"net"
	"time"

	"muster.internal/internal/proto/amqp"
)

// readFrame reads the next complete frame.
func (c *Conn) readFrame() (amqp.Frame, error) {
	for {
		f, ok, err := c.split.Next()
		if err != nil {
			return f, err
		}
		if ok {
			return f, nil
		}
		if c.readTimeout != 0 {
			c.net.SetReadDeadline(time.Now().Add(c.readTimeout))
		}
		n, err := c.net.Read(c.buf)
		c.split.Push(c.buf[:n])
		if err != nil && n == 0 {
			return f, err
		}
	}
}

// processFrame reads one frame. If the frame is an AMQP method (a protocol command), it returns that.
// If the frame is the last part of a message, it returns the message. Otherwise both are nil.
func (c *Conn) processFrame() (amqp.Method, *Delivery, error) {
	f, err := c.readFrame()
	if err != nil {
		return nil, nil, err
	}
	switch f.Type {
	case amqp.FrameHeartbeat:
		return nil, nil, nil
	case amqp.FrameMethod:
		m, err := amqp.ParseMethod(f.Payload)
		if err != nil {
			return nil, nil, err
		}
		return m, nil, c.handleMethod(f.Channel, m)
	}
	d, err := c.handleContent(f)
	return nil, d, err
}

// handleMethod handles the methods that the server initiates.
func (c *Conn) handleMethod(channel uint16, m amqp.Method) error {
	switch m := m.(type) {
	case *amqp.ConnectionClose:
		c.send(0, &amqp.ConnectionCloseOK{})
		return fmt.Errorf("%w: %d %s", ErrClosed, m.Code, m.Text)
	case *amqp.ChannelClose: // the stock SmartOS agent would acknowledge and stop receiving; reconnect instead
		return fmt.Errorf("the boot bus closed channel %d: %d %s", channel, m.Code, m.Text)
	case *amqp.BasicDeliver:
		if channel != executing && channel != pinging {
			return errors.New("a delivery on a channel that does not consume")
		}
		c.tags[channel] = m.DeliveryTag
		return c.asm[channel].Begin(m.Exchange, m.Key)
	}
	return nil
}

// handleContent adds a header or body frame to its channel's message. It returns the message once that
// is complete, and nil until then.
func (c *Conn) handleContent(f amqp.Frame) (*Delivery, error) {
	a := c.asm[f.Channel]
	if a == nil {
		return nil, errors.New("content on a channel that does not consume")
	}
	var done bool
	var err error
	if f.Type == amqp.FrameHeader {
		done, err = a.Header(f.Payload, maxMessage)
	} else {
		done, err = a.Body(f.Payload)
	}
	if err != nil {
		return nil, err
	}
	if !done {
		return nil, nil
	}
	m, _ := a.Take()
	// Acknowledge before processing, so that the message is never redelivered, even
	// after a crash.
	if err := c.send(f.Channel, &amqp.BasicAck{DeliveryTag: c.tags[f.Channel]}); err != nil {
		return nil, err
	}
	return &Delivery{m.Key, m.Body}, nil
}

// readMethod returns the next AMQP method. Messages that arrive before it are kept in c.early.
func (c *Conn) readMethod() (amqp.Method, error) {
	for {
		m, d, err := c.processFrame()
		if err != nil {
			return nil, err
		}
		if d != nil {
			c.early = append(c.early, *d)
		}
		if m != nil {
			return m, nil
		}
	}
}

// readLoop reads until the connection ends or two heartbeats are missed.
func (c *Conn) readLoop() {
	c.err = c.readAll()
	c.net.Close()
	close(c.ended)
}

func (c *Conn) readAll() error {
	for _, d := range c.early {
		if err := c.enqueue(d); err != nil {
			return err
		}
	}
	c.early = nil
	for {
		m, d, err := c.processFrame()
		if err != nil {
			return err
		}
		if d != nil {
			if err := c.enqueue(*d); err != nil {
				return err
			}
		}
		if _, ok := m.(*amqp.BasicQosOK); ok { // this answers the oldest pending Sync
			c.syncsMu.Lock()
			if len(c.syncs) > 0 {
				close(c.syncs[0])
				c.syncs = c.syncs[1:]
			}
			c.syncsMu.Unlock()
		}
	}
}

func (c *Conn) enqueue(d Delivery) error {
	select {
	case c.in <- d:
		return nil
	case <-c.quit:
		return net.ErrClosed
	}
}

// heartbeatLoop sends heartbeats until the connection ends.
func (c *Conn) heartbeatLoop() {
	t := time.NewTicker(heartbeat)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			if c.write(amqp.AppendHeartbeat(nil)) != nil {
				return
			}
		case <-c.ended:
			return
		}
	}
}
