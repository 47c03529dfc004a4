"""What a server reports about itself: statistics, pages and metrics."""
