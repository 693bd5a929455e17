package amqp

import (
	"errors"
	"slices"
)

// ErrFull is returned by Deliver when a destination queue is full.
var ErrFull = errors.New("amqp: the client's queue is full")

// Routes returns the number of queues that match the routing key and have a consumer.
func (s *Session) Routes(key string) int {
	n := 0
	for _, q := range s.queues {
		if len(q.consumers) > 0 && q.matchesKey(key) {
			n++
		}
	}
	return n
}

func (q *sessionQueue) matchesKey(key string) bool {
	for _, k := range q.keys {
		if Match(k, key) {
			return true
		}
	}
	return false
}

// Deliver adds a message once to every queue that matches its routing key, and returns the
// number of such queues. If any of them is full, it queues nothing and returns ErrFull.
func (s *Session) Deliver(m Message) (int, error) {
	if s.state != running {
		return 0, nil
	}
	var to []*sessionQueue
	for _, q := range s.queues {
		if !q.matchesKey(m.Key) {
			continue
		}
		if len(q.waiting) >= s.policy.MaxWaiting || len(q.waiting) > 0 && q.bytes+len(m.Body) > maxQueueBytes {
			return 0, ErrFull
		}
		to = append(to, q)
	}
	for _, q := range to {
		q.waiting = append(q.waiting, m)
		q.bytes += len(m.Body)
		s.dispatch(q)
	}
	return len(to), nil
}

func (s *Session) dispatchAll() {
	for _, q := range s.queues {
		s.dispatch(q)
	}
}

// dispatch sends queued messages round-robin to the consumers that have capacity.
func (s *Session) dispatch(q *sessionQueue) {
	for len(q.waiting) > 0 {
		k := q.nextConsumer(s)
		if k == nil {
			return
		}
		m := q.waiting[0]
		q.waiting[0] = Message{} // let the body be garbage collected
		q.waiting = q.waiting[1:]
		q.bytes -= len(m.Body)
		c := s.channels[k.channel]
		c.lastTag++
		if !k.noAck {
			c.unacked = append(c.unacked, c.lastTag)
		}
		s.send(k.channel, &BasicDeliver{Tag: k.tag, DeliveryTag: c.lastTag, Exchange: m.Exchange, Key: m.Key})
		s.out = AppendContent(s.out, k.channel, m.Properties, m.Body, s.frameMax)
	}
}

// nextConsumer returns the first consumer whose channel is not paused and may take another
// unacknowledged delivery, or nil. It moves that consumer to the end of q.consumers, so that the
// consumers take turns.
func (q *sessionQueue) nextConsumer(s *Session) *consumer {
	for i := range q.consumers {
		k := q.consumers[i]
		c := s.channels[k.channel]
		limit := maxUnacked
		if c.prefetch > 0 {
			limit = min(c.prefetch, maxUnacked)
		}
		if c.paused || !k.noAck && len(c.unacked) >= limit {
			continue
		}
		q.consumers = append(slices.Delete(q.consumers, i, i+1), k)
		return &k
	}
	return nil
}

// addConsumer handles basic.consume on channel n, whose state is c.
func (s *Session) addConsumer(n uint16, c *sessionChannel, m *BasicConsume) error {
	q, err := s.resolveQueue(c, m.Queue)
	if err != nil {
		return err
	}
	tag := m.Tag
	if tag == "" {
		tag = s.serverName("ctag")
	}
	if c.tags[tag] != nil {
		return errorf(NotAllowed, "consumer tag is already in use")
	}
	if s.tags >= s.policy.MaxTags {
		return errorf(NotAllowed, "limit of %d consumers exceeded", s.policy.MaxTags)
	}
	s.tags++
	c.tags[tag] = q
	q.consumers = append(q.consumers, consumer{n, tag, m.NoAck})
	if !m.NoWait {
		s.send(n, &BasicConsumeOK{Tag: tag})
	}
	s.events = append(s.events, Listening{q.name})
	s.dispatch(q)
	return nil
}

func (s *Session) cancelConsumer(n uint16, c *sessionChannel, tag string) {
	q := c.tags[tag]
	if q == nil {
		return
	}
	delete(c.tags, tag)
	s.tags--
	q.consumers = slices.DeleteFunc(q.consumers, func(k consumer) bool { return k.channel == n && k.tag == tag })
}

// acknowledge processes an acknowledgment or, if refused is set, a rejection of the delivery with the
// given tag. If isMultiple is true, it also covers all earlier deliveries, and tag 0 covers all
// deliveries.
func (s *Session) acknowledge(c *sessionChannel, tag uint64, isMultiple, refused bool) error {
	if tag == 0 && !isMultiple || tag > c.lastTag {
		return errorf(PreconditionFailed, "unknown delivery tag %d", tag)
	}
	kept := c.unacked[:0]
	found := isMultiple
	for _, t := range c.unacked {
		switch {
		case t == tag, isMultiple && (tag == 0 || t < tag):
			found = true
			if refused {
				s.events = append(s.events, Rejected{t})
			}
		default:
			kept = append(kept, t)
		}
	}
	c.unacked = kept
	if !found {
		return errorf(PreconditionFailed, "delivery tag %d was already acknowledged", tag)
	}
	s.dispatchAll()
	return nil
}
