//! Hours of a week, in UTC, such as `mon-fri 08:00-18:00`.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use serde::{Deserialize, Serialize};

const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: u64 = 24 * 60;

/// The same hours on consecutive days; if empty, any time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hours {
    /// As the operator wrote it.
    text: String,
    span: Option<Span>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Span {
    days: RangeInclusive<usize>,
    /// Minutes of the day.
    minutes: Range<u64>,
}

impl Hours {
    /// Do these hours include any time?
    pub fn is_always(&self) -> bool {
        self.span.is_none()
    }

    /// Remaining part of these hours at a time in milliseconds since 1970; zero outside them.
    pub fn left(&self, unix_ms: u64) -> Duration {
        let Some(span) = &self.span else { return Duration::MAX };
        let day_ms = DAY_MINUTES * MINUTE_MS;
        let (day, ms) = (unix_ms / day_ms, unix_ms % day_ms);
        // 1970 began on a Thursday.
        let weekday = usize::try_from((day + 3) % 7).unwrap_or(0);
        let (from_ms, to_ms) = (span.minutes.start * MINUTE_MS, span.minutes.end * MINUTE_MS);
        let is_within = span.days.contains(&weekday) && (from_ms..to_ms).contains(&ms);
        if is_within { Duration::from_millis(to_ms - ms) } else { Duration::ZERO }
    }
}

impl TryFrom<String> for Hours {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let span = Span::read(&text).ok_or("write days and hours in UTC, such as `mon-fri 08:00-18:00`")?;
        Ok(Self { text, span: Some(span) })
    }
}

impl From<Hours> for String {
    fn from(hours: Hours) -> Self {
        hours.text
    }
}

impl Span {
    fn read(text: &str) -> Option<Self> {
        let (days, hours) = text.split_once(' ')?;
        let (first, last) = days.split_once('-').unwrap_or((days, days));
        let day = |name: &str| DAYS.iter().position(|day| *day == name);
        let (from, to) = hours.split_once('-')?;
        let span = Self { days: day(first)?..=day(last)?, minutes: minute(from)?..minute(to)? };
        (!span.days.is_empty() && !span.minutes.is_empty()).then_some(span)
    }
}

fn minute(text: &str) -> Option<u64> {
    let (hour, minute) = text.split_once(':')?;
    let (hour, minute) = (hour.parse::<u8>().ok()?, minute.parse::<u8>().ok()?);
    let minutes = u64::from(hour) * 60 + u64::from(minute);
    (minute < 60 && minutes <= DAY_MINUTES).then_some(minutes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_are_those_of_the_named_days_and_end_on_time() {
        let hours = |text: &str| Hours::try_from(text.to_owned());
        let office = hours("mon-fri 08:00-18:00").unwrap();
        // 2026-12-23 is a Wednesday.
        let (midnight_ms, hour_ms) = (1_797_984_000_000, 60 * MINUTE_MS);
        let left =
            |day: u64, hour: u64| office.left(midnight_ms + day * 24 * hour_ms + hour * hour_ms).as_secs() / 3600;
        assert_eq!([left(0, 7), left(0, 8), left(0, 17), left(0, 18)], [0, 10, 1, 0]);
        assert_eq!([left(2, 9), left(3, 9), left(4, 9), left(5, 9)], [9, 0, 0, 9], "Saturday and Sunday are free");
        assert!(hours("").unwrap().is_always() && hours("").unwrap().left(0) == Duration::MAX);
        assert!(hours("sun 22:30-24:00").is_ok());
        for wrong in ["mon", "mon 8-18", "fri-mon 08:00-18:00", "mon 18:00-08:00", "mon 08:00-24:01", "Mon 08:60-09:00"]
        {
            assert!(hours(wrong).is_err(), "{wrong}");
        }
    }
}
