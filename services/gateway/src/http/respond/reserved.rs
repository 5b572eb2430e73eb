//! Response bodies that keep their memory reservation until they are sent.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};

use crate::core::memory::Reservation;

/// Bytes handed to the connection at a time. The connection drops a body as soon as it has the last piece.
const PIECE: usize = 64 << 10;

/// Keeps as much of `reservation` as the response needs, until it is sent or abandoned.
pub(crate) fn until_sent(mut reservation: Reservation, response: Response) -> Response {
    if let Some(bytes) = response.body().size_hint().upper() {
        reservation.shrink_to(usize::try_from(bytes).unwrap_or(usize::MAX));
    }
    if reservation.is_empty() {
        return response;
    }
    response.map(|body| {
        Body::new(ReservedBody { body, rest: Bytes::new(), _reservation: Some(reservation) })
    })
}

/// Sends each event of a stream in pieces. The stream is polled for the next event only after the last piece, so it knows
/// when to release an event's reservation.
pub(super) fn in_pieces(response: Response) -> Response {
    response.map(|body| Body::new(ReservedBody { body, rest: Bytes::new(), _reservation: None }))
}

struct ReservedBody {
    body: Body,
    /// The unsent part of the current frame.
    rest: Bytes,
    _reservation: Option<Reservation>,
}

impl http_body::Body for ReservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                ended => return Poll::Ready(ended),
            }
        }
        let piece = self.rest.len().min(PIECE);
        // A copy: a part of the whole would keep all of it.
        let piece = Bytes::copy_from_slice(&self.rest.split_to(piece));
        if self.rest.is_empty() {
            // An empty part still refers to the whole.
            self.rest = Bytes::new();
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, of_body) = (self.rest.len() as u64, self.body.size_hint());
        let mut hint = SizeHint::new();
        hint.set_lower(of_body.lower() + rest);
        if let Some(upper) = of_body.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use axum::response::IntoResponse as _;

    use super::*;
    use crate::core::memory::ResponseBudget;

    const SHORT: Duration = Duration::from_millis(10);

    /// A connection drops a body as soon as it has all of it, long before the reader has.
    #[tokio::test(start_paused = true)]
    async fn an_answer_keeps_its_room_until_all_but_a_little_is_taken() {
        let budget = ResponseBudget::new(8 << 20);
        let taken = budget.take(8 << 20, SHORT).await.expect("room");
        let said: Vec<u8> = (0..3 * PIECE + 7).map(|at| (at % 251) as u8).collect();
        let mut body = until_sent(taken, said.clone().into_response()).into_body();
        let mut heard = Vec::new();
        while !body.is_end_stream() {
            budget.take(8 << 20, SHORT).await.expect_err("it is not sent yet");
            assert_eq!(body.size_hint().exact(), Some((said.len() - heard.len()) as u64));
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
            let frame = frame.expect("more").expect("a frame");
            let data = frame.into_data().expect("data");
            assert!(data.len() <= PIECE);
            heard.extend_from_slice(&data);
        }
        assert_eq!(heard, said);
        drop(body);
        budget.take(8 << 20, SHORT).await.expect("room again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_keeps_only_the_memory_that_it_needs() {
        let budget = ResponseBudget::new(8 << 20);
        let taken = budget.take(8 << 20, SHORT).await.expect("room");
        let _response = until_sent(taken, vec![0; 1 << 20].into_response());
        let _rest = budget.take(7 << 20, SHORT).await.expect("the rest is free");
        budget.take(1 << 20, SHORT).await.expect_err("it is not sent yet");
    }
}
